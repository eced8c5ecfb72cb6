"""Stores benchmark results and writes them into the marked sections of docs/benchmarks.md."""

import json
import os
import platform
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from textwrap import fill
from typing import Any, Final

from bench.chart import LogAxis, save, shares
from bench.report_tables import TABLES
from coordinator import __version__
from tests.rig.results import Row, Spread, Table, format_value

RESULTS: Final = Path(__file__).with_name("results")
PAGE: Final = Path(__file__).parents[1] / "docs" / "benchmarks.md"
BEGIN: Final = "<!-- results: {} -->"
END: Final = "<!-- end of results -->"
CHART: Final = "latency.svg"
AXIS_MIN_S: Final = 1e-4
LIBRARIES: Final = ("aiohttp", "uvloop", "msgspec", "pysyncobj")


@dataclass(frozen=True, slots=True)
class Run:
    """The stored output of one benchmark."""

    rows: dict[str, Row]
    spreads: list[Spread]
    summary: dict[str, Any]


def store_run(folder: Path, name: str, arguments: Sequence[str], output: str) -> None:
    """Save a benchmark's JSON lines, adding its command and environment to the summary."""
    *rows, last = output.splitlines()
    summary = json.loads(last) | {
        "command": " ".join(["python -m bench", *arguments]),
        "environment": _describe_environment(),
        "libraries": {library: version(library) for library in LIBRARIES},
    }
    folder.mkdir(parents=True, exist_ok=True)
    text = "\n".join([*rows, json.dumps(summary), ""])
    (folder / f"{name}.jsonl").write_text(text, encoding="utf-8")


def read_runs(folder: Path) -> dict[str, Run]:
    """Return the stored runs by name, ignoring any that do not record their environment."""
    runs = {}
    for path in folder.glob("*.jsonl"):
        *lines, summary = map(json.loads, path.read_text(encoding="utf-8").splitlines())
        if "environment" in summary:
            rows = {line["name"]: Row(**line) for line in lines if "value" in line}
            spreads = [Spread(**line) for line in lines if "samples" in line]
            runs[path.stem] = Run(rows, spreads, summary)
    return runs


def update_page(page: Path, runs: Mapping[str, Run]) -> list[str]:
    """Rewrite each section whose benchmarks all have results, and return those sections' names.

    Raises ValueError, leaving the page unchanged, if such a section has no markers.
    """
    sections: dict[str, tuple[Table, list[Run]]] = {}
    for name, layout in TABLES.items():
        needed = dict.fromkeys(cell.split(":")[0] for line in layout.lines for cell in line[1:])
        if needed.keys() <= runs.keys():
            lines = [[label, *(_cell(ref, runs) for ref in refs)] for label, *refs in layout.lines]
            sections[name] = Table(layout.head, lines), [runs[bench] for bench in needed]
    if fleet := runs.get("fleet"):
        sections["fleet"] = Table(**fleet.summary["tables"][0]), [fleet]
    text = page.read_text(encoding="utf-8")
    for name, (table, sources) in sections.items():
        before, begin, rest = text.partition(BEGIN.format(name))
        _, end, after = rest.partition(END)
        if not end:
            raise ValueError(f"{page} lacks the markers {BEGIN.format(name)} and {END}")
        text = f"{before}{begin}\n{table.markdown()}\n\n{_caption(sources)}\n\n{end}{after}"
    page.write_text(text, encoding="utf-8")
    if "failover" in sections:
        _draw_latencies(page.with_name(CHART), sections["failover"][1])
    return list(sections)


def _cell(reference: str, runs: Mapping[str, Run]) -> str:
    bench, name, *peer = reference.split(":")
    row = runs[bench].rows.get(name)
    if row is None or (value := row.peer_value if peer else row.value) is None:
        return "not measured"
    if row.unit == "s" and 0 < value < 1:
        return format_value(value * 1e3, "ms") if value >= 1e-3 else format_value(value * 1e6, "µs")
    return format_value(value, {"us": "µs", "per core s": ""}.get(row.unit, row.unit))


def _caption(runs: Iterable[Run]) -> str:
    commands: dict[str, list[str]] = {}
    for run in runs:
        note = "" if run.summary.get("ok") else " (failed a check)"
        command = f"`{run.summary['command']}`{note}"
        commands.setdefault(run.summary["environment"], []).append(command)
    text = " ".join(f"{where}: {', '.join(listed)}." for where, listed in commands.items())
    return fill(text, 100, break_on_hyphens=False)


def _draw_latencies(path: Path, runs: Iterable[Run]) -> None:
    series = {s.name: s.samples for run in runs for s in run.spreads if s.unit == "s" and s.samples}
    if series:
        low = max(min(map(min, series.values())), AXIS_MIN_S)
        axis = LogAxis("seconds", low, 1.1 * max(map(max, series.values())))
        save(path, shares("How long failovers and moves take", axis, series))


def _describe_environment() -> str:
    cpuinfo = Path("/proc/cpuinfo")
    lines = cpuinfo.read_text(encoding="utf-8").splitlines() if cpuinfo.exists() else []
    models = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
    return (
        f"Version {__version__} on {os.cpu_count()} cores ({next(models, platform.machine())}),"
        f" {platform.system()}, Python {platform.python_version()}"
    )
