"""The options, scratch folder and output that the benchmarks share."""

import argparse
import asyncio
import tempfile
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from tests.rig.results import Row, Spread, Table, machine, progress, publish

LOG_LINES: Final = 15
FAILURES_MAX: Final = 20


@dataclass(frozen=True, slots=True)
class Result:
    """The output of one benchmark."""

    rows: Sequence[Row] = ()
    details: Mapping[str, object] = field(default_factory=dict)
    """The conditions of the run."""
    failures: Sequence[str] = ()
    """Wrong behaviour, such as a lost write. A slow result is not a failure."""
    spreads: Sequence[Spread] = ()
    tables: Mapping[str, Table] = field(default_factory=dict)
    """By the name of their section in docs/benchmarks.md."""


def make_parser(name: str, description: str | None) -> argparse.ArgumentParser:
    """Return a benchmark's parser, with the `--json` option."""
    parser = argparse.ArgumentParser(
        prog=f"python -m bench {name}",
        description=description,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--json", action="store_true", help="print JSON lines, summary last")
    return parser


def run_benchmark(
    measure: Callable[[Path], Coroutine[None, None, Result]],
    *,
    as_json: bool,
    loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = None,
) -> int:
    """Measure in a scratch folder, print the result and return the exit status."""
    began = time.monotonic()
    with (
        tempfile.TemporaryDirectory(prefix="shard-coordinator-bench-") as folder,
        asyncio.Runner(loop_factory=loop_factory) as runner,
    ):
        try:
            result = runner.run(measure(Path(folder)))
        except Exception:
            print_log_tails(Path(folder))
            raise
    summary = {
        "ok": not result.failures,
        **result.details,
        **machine(),
        "failures": result.failures[:FAILURES_MAX],
        "seconds": round(time.monotonic() - began, 1),
    }
    for table in result.tables.values():
        progress(table.markdown())
    publish(result.rows, summary, as_json=as_json, spreads=result.spreads)
    return 1 if result.failures else 0


def print_log_tails(folder: Path) -> None:
    """Print the end of each process's log to stderr."""
    for path in sorted(folder.rglob("*.log")):
        for line in path.read_text(errors="replace").splitlines()[-LOG_LINES:]:
            progress(f"{path.stem}: {line}")
