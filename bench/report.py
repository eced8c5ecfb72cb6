"""The figures of a run as tables and pictures in `bench/README.md`, the main ones in `README.md`.

Decides what is shown of them, and where. Must not know what is measured; what a row means its
bench says.
"""

import json
import os
import platform
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final

from bench.chart import LogAxis, bars, save, shares
from bench.rows import Row, Spread, Table, module_of, shown

RESULTS: Final = Path(__file__).with_name("results")
PICTURE: Final = "figures.svg"
SPREADS: Final = "spreads.svg"
HOW_LONG: Final = "How long failovers and moves take"
BEGIN: Final = "<!-- figures: python -m bench -->"
END: Final = "<!-- end of figures -->"
SHORTEST_S: Final = 1e-4
"""Where the axis of a picture begins at the least."""
LIBRARIES: Final = ("aiohttp", "uvloop", "msgspec", "pysyncobj")
MAIN: Final = {
    ("api", "heartbeats_100_json_1_node"): "heartbeats of 100 shards each, one node",
    ("api", "lookups_local_1_node"): "owner look-ups, one node",
    ("peers", "heartbeats_per_core_s_etcd_http"): "heartbeats, all nodes counted",
    ("peers", "heartbeats_per_core_s_etcd_grpc"): "heartbeats, all nodes counted",
    ("peers", "heartbeats_per_core_s_redis"): "heartbeats, all nodes counted",
    ("fanout", "last_router_knows"): "until 8,000 routers know of a change",
    ("idle", "leader"): "the leader of 1,000 executors at rest",
    ("scale", "memory_max_open_1000000_on_1000"): "a node with a million shards",
    ("scale", "loss_of_a_tenth_lag_p99_open_1000000_on_1000"): (
        "loop lag (p99, processor time) while 100 of their 1,000 executors are lost"
    ),
    ("scale", "loss_of_a_tenth_told_after_expiry_open_1000000_on_1000"): (
        "until those 100,000 shards have owners who know it"
    ),
    ("scale", "loss_of_one_rehomed_after_expiry_open_1000000_on_1000"): (
        "until a lost executor's 1,000 shards have owners"
    ),
    ("scale", "loss_of_one_2_told_after_expiry_open_1000000_on_1000"): (
        "until the last of those owners knows it"
    ),
}
"""By bench and row, what the project's README calls it."""


@dataclass(frozen=True, slots=True)
class Ended:
    """One bench that ran: its rows, and what it says of the run."""

    name: str
    rows: tuple[Row, ...]
    spreads: tuple[Spread, ...]
    summary: dict[str, Any]
    at: float
    """Wall seconds of its end."""

    @property
    def tables(self) -> list[Table]:
        """Those that it made of its rows by itself."""
        return [Table(**one) for one in self.summary.get("tables", ())]

    @property
    def listed(self) -> tuple[Row, ...]:
        """The rows that get a line each."""
        return () if self.tables else self.rows


def read(folder: Path, names: Iterable[str]) -> list[Ended]:
    """What was kept of these benches; those that never ran are left out."""
    found = []
    for name in names:
        path = folder / f"{name}.jsonl"
        if path.exists():
            lines = [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines()]
            rows = tuple(Row(**line) for line in lines[:-1] if "value" in line)
            spreads = tuple(Spread(**line) for line in lines[:-1] if "samples" in line)
            found.append(Ended(name, rows, spreads, lines[-1], path.stat().st_mtime))
    return found


def write(folder: Path, names: tuple[str, ...]) -> Path:
    """Put the table where its marks are, and the picture beside it; the file that was written."""
    ended = read(RESULTS, names)
    save(folder / PICTURE, picture(ended))
    if measured := samples(ended):
        save(folder / SPREADS, distributions(measured))
    return _put(folder / "README.md", table(ended))


def write_main(path: Path, names: tuple[str, ...]) -> Path:
    """The same of the few figures on the project's first page."""
    rows = {(one.name, row.name): row for one in read(RESULTS, names) for row in one.rows}
    lines = [[words, *_cells(rows[name])] for name, words in MAIN.items() if name in rows]
    found = Table(["", "ours", "beside", "its value", "ratio (above 1 is better)"], lines)
    return _put(path, f"{found.markdown()}\n\n{machine()}.\n")


def _cells(row: Row) -> list[str]:
    if row.peer is None or row.peer_value is None or row.ratio is None:
        return [shown(row.value, row.unit), "", "", ""]
    beside = shown(row.peer_value, row.unit)
    return [shown(row.value, row.unit), row.peer, beside, shown(row.ratio, "")]


def _put(path: Path, text: str) -> Path:
    before, begun, rest = path.read_text(encoding="utf-8").partition(BEGIN)
    _, closed, after = rest.partition(END)
    if not begun or not closed:
        raise ValueError(f"{path} has no place for figures: {BEGIN} ... {END}")
    path.write_text(f"{before}{BEGIN}\n{text}\n{END}{after}", encoding="utf-8")
    return path


def table(ended: list[Ended]) -> str:
    """Each row that has a peer, the others folded away, and on what machine when."""
    rows = [(f"`{one.name}`", row) for one in ended for row in one.listed]
    beside = [[bench, row.name, *_cells(row)] for bench, row in rows if row.peer]
    alone = [[bench, row.name, shown(row.value, row.unit)] for bench, row in rows if not row.peer]
    lines = [
        f"\n{machine()}. A ratio says how many times better than what stands beside it.",
        Table(["bench", "figure", "value", "beside", "its value", "ratio"], beside).markdown(),
        "\n<details><summary>Latencies, and what else stands beside nothing</summary>",
        Table(["bench", "figure", "value"], alone).markdown(),
        "\n</details>",
        *(own.markdown() for one in ended for own in one.tables),
    ]
    for one in ended:
        at = datetime.fromtimestamp(one.at, UTC).strftime("%Y-%m-%d %H:%M UTC")
        told = "every bar held" if one.summary.get("ok") else missed(one.summary)
        skipped = "".join(f"; skipped: {why}" for why in one.summary.get("skipped", {}).values())
        load = one.summary.get("load_average", "unknown")
        command = f"bench.{module_of(one.name)} {one.summary.get('arguments', '')}".rstrip()
        lines.append(f"\n`{command}`, {at}, load average {load}: {told}{skipped}.")
    lines += ["", f"![Ratios]({PICTURE})", ""]
    if samples(ended):
        lines += [f"![{HOW_LONG}]({SPREADS})", ""]
    return "\n".join(lines)


def missed(summary: dict[str, Any]) -> str:
    """Which bars were not reached."""
    return "missed " + "; ".join(summary.get("missed", [])) if summary.get("missed") else "broken"


def machine() -> str:
    """Where this runs, and with what."""
    cpu = next(
        (line.partition(":")[2].strip() for line in _cpuinfo() if line.startswith("model name")),
        platform.machine(),
    )
    libraries = ", ".join(f"{name} {version(name)}" for name in LIBRARIES)
    python = ".".join(map(str, sys.version_info[:3]))
    return f"{os.cpu_count()} cores ({cpu}), {platform.system()}, Python {python}, {libraries}"


def _cpuinfo() -> list[str]:
    path = Path("/proc/cpuinfo")
    return path.read_text(encoding="utf-8").splitlines() if path.exists() else []


def picture(ended: list[Ended]) -> str:
    """The ratio of every row that has one."""
    found = [
        (f"{one.name}: {row.name}", row.ratio)
        for one in ended
        for row in one.listed
        if row.ratio is not None and row.ratio > 0.0
    ]
    return bars("How many times better than what stands beside it", found)


def samples(ended: list[Ended]) -> dict[str, tuple[float, ...]]:
    """Everything that was measured again and again, in seconds."""
    return {
        spread.name: spread.samples
        for one in ended
        for spread in one.spreads
        if spread.unit == "s" and spread.samples
    }


def distributions(measured: dict[str, tuple[float, ...]]) -> str:
    """How each of these is distributed; there is at least one."""
    low = max(min(ordered[0] for ordered in measured.values()), SHORTEST_S)
    high = max(ordered[-1] for ordered in measured.values())
    return shares(HOW_LONG, LogAxis("seconds", low, high * 1.1), measured)
