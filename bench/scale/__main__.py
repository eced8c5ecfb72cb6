"""Measures three real nodes with 1,000 executors and up to a million shards.

`python -m bench.scale [--json] [--shards N ...] [--executors N] [--kind open|fixed] [--no-growth]`.
For each size, it declares and assigns the shards, reports every load over HTTP, plans passes
without moving shards, fetches the full routing table, takes snapshots and restarts a member empty.
It then drops one executor and a tenth of them, with all executors long-polling, and restarts a
member from a journal.

`--recovery [--quick] [--no-release]` measures only bulk work, beside the last release.

`lag` is the event loop stall on the worst node. It uses CPU time, because wall time includes other
load on the machine; `wall` rows use wall time. `growth` is a log-log fit of cost from 1,000 to a
million shards. Exits with 0 only if the targets are met.
"""

import argparse
import asyncio
import math
import os
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import linear_regression
from typing import Final

from bench.failover.__main__ import tail_of_logs
from bench.scale import growth, recovery
from bench.scale.run import Run, Size
from tests.rig.processes import Processes
from tests.rig.results import Row, lower_is_better, progress, publish

SIZES: Final = (100_000, 1_000_000)
ENTRIES: Final = 2_000
"""Log entries per snapshot. Far below the default, so that a run includes snapshots."""
PHASES: Final = ("plan", "whole_table", "snapshot", "catch_up", "loss_of_a_tenth")
"""The phases that have an event loop lag target."""
LAG_P99_MS: Final = 20.0
REHOMED_S: Final = 0.2
EXPONENT_MAX: Final = 1.05
SCATTERED: Final = "exponent_snapshot_scattered_by_shards"
"""Has no target. Compared with the same work on ordered records, it shows the cost of cache
misses."""
LARGEST: Final = 1_000_000


def bars_of(size: Size) -> dict[str, float]:
    """Return the upper limit for each row."""
    bars = {f"memory_max_{size.label}": recovery.MEMORY_MB}
    for phase in PHASES:
        bars[f"{phase}_lag_p99_{size.label}"] = LAG_P99_MS
        bars[f"{phase}_lag_max_{size.label}"] = recovery.LAG_MAX_MS
    if size.shards <= 1_000 * size.executors:
        bars[f"loss_of_one_rehomed_after_expiry_{size.label}"] = REHOMED_S
    return bars


def judged(rows: Sequence[Row], bars: dict[str, float]) -> tuple[list[Row], list[str]]:
    """Return the rows with their targets, and the missed targets."""
    shown = [
        lower_is_better(row.name, row.value, row.unit, "target", bars[row.name])
        if row.name in bars
        else row
        for row in rows
    ]
    broken = [
        f"{row.name}: {row.value:.4g} {row.unit}, target {bars[row.name]:g}"
        for row in rows
        if row.name in bars and not row.value <= bars[row.name]
    ]
    absent = bars.keys() - {row.name for row in rows}
    return shown, broken + [f"{name}: not measured" for name in sorted(absent)]


async def measured(size: Size, entries: int) -> tuple[list[Row], list[str]]:
    """Return the results and failures for one size."""
    with tempfile.TemporaryDirectory(prefix="shard-coordinator-scale-") as folder:
        async with Processes(Path(folder)) as processes:
            run = Run(size, Path(folder), processes, entries)
            try:
                await run.go()
            except (TimeoutError, RuntimeError) as failure:
                progress(tail_of_logs(Path(folder)))
                return run.rows, [f"{size.label}: {type(failure).__name__}: {failure}"]
    rows, broken = judged(run.rows, bars_of(size))
    return rows, broken


def grown() -> tuple[list[Row], list[str]]:
    """Return each cost's growth exponent and its marginal cost per shard or executor."""
    rows: list[Row] = []
    lines = {f"{name}_by_shards": line for name, line in growth.by_shards(LARGEST).items()}
    lines |= {f"{name}_by_executors": line for name, line in growth.by_executors().items()}
    for name, points in lines.items():
        rows += _points(name, points)
        sizes, costs = zip(*points, strict=True)
        rows.append(Row(f"exponent_{name}", growth.fitted(sizes, costs).exponent, ""))
        rows.append(Row(f"slope_{name}", 1e6 * linear_regression(sizes, costs).slope, "us"))
    names = {row.name for row in rows if row.name.startswith("exponent_")}
    bars = dict.fromkeys(names - {SCATTERED}, EXPONENT_MAX)
    return judged(rows, bars)


def _points(name: str, points: Sequence[tuple[int, float]]) -> Iterator[Row]:
    for size, cost in points:
        yield Row(f"{name}_{size}", cost, "s of a core")


def main() -> int:
    """Run the benchmark, print the results and check the targets."""
    parser = argparse.ArgumentParser(prog="bench.scale", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print JSON lines, summary last")
    parser.add_argument("--shards", type=int, nargs="*", default=list(SIZES))
    parser.add_argument("--executors", type=int, default=1_000)
    parser.add_argument("--kind", choices=("open", "fixed"), default="open")
    parser.add_argument("--entries", type=int, default=ENTRIES, help="log entries per snapshot")
    parser.add_argument("--no-growth", action="store_true", help="skip the growth fits")
    parser.add_argument(
        "--recovery", action="store_true", help="only bulk work, beside the release"
    )
    parser.add_argument("--quick", action="store_true", help="--recovery at a tenth of the size")
    parser.add_argument("--no-release", action="store_true", help="--recovery without the release")
    told = parser.parse_args()
    began = time.monotonic()
    rows: list[Row] = []
    broken: list[str] = []
    if told.recovery:
        rows, broken = asyncio.run(
            recovery.compare(told.entries, is_quick=told.quick, has_release=not told.no_release)
        )
    for shards in () if told.recovery else told.shards:
        size = Size(shards, min(told.executors, shards), told.kind)
        found, said = asyncio.run(measured(size, told.entries))
        rows, broken = rows + found, broken + said
    if not told.recovery and not told.no_growth:
        found, said = grown()
        rows, broken = rows + found, broken + said
    summary = {
        "ok": not broken,
        "missed": broken,
        "load_average": round(os.getloadavg()[0], 1),
        "seconds": math.ceil(time.monotonic() - began),
    }
    publish(rows, summary, as_json=told.json)
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
