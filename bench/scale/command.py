"""Measures three real nodes with 1,000 executors and up to a million shards.

For each size, it declares and assigns the shards, reports every load over HTTP, plans passes
without moving shards, fetches the full routing table, takes snapshots and restarts a member empty.
It then drops one executor and a tenth of them, with all executors long-polling, and restarts a
member from a journal. `--recovery` measures only bulk work: placement, failover, stalls and memory.

`lag` is the event loop stall on the worst node. It uses CPU time, because wall time includes other
load on the machine; `wall` rows use wall time.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import mkdtemp
from typing import Final

from bench.cli import Result, make_parser, print_log_tails, run_benchmark
from bench.scale.run import Run, Size
from bench.scale.stalls import StallRun
from tests.rig.processes import Processes
from tests.rig.results import Row

SIZES: Final = (100_000, 1_000_000)
ENTRIES: Final = 2_000
"""Log entries per snapshot. Far below the default, so that a run includes snapshots."""


async def measure_sizes(root: Path, sizes: Sequence[Size], entries: int) -> Result:
    """Run every phase at each size. A size that fails keeps the rows of its earlier phases."""
    rows: list[Row] = []
    failures = []
    for size in sizes:
        folder = Path(mkdtemp(dir=root))
        async with Processes(folder) as processes:
            run = Run(size, folder, processes, entries)
            try:
                await run.all_phases()
            except (TimeoutError, RuntimeError) as error:
                print_log_tails(folder)
                failures.append(f"{size.label}: {type(error).__name__}: {error}")
        rows += run.rows
    return Result(rows, failures=failures)


async def measure_recovery(root: Path, entries: int, *, is_quick: bool) -> Result:
    """Measure bulk work on two clusters. The row names omit the size."""
    divisor = 10 if is_quick else 1
    size, folder = Size(1_000_000 // divisor, 1_000 // divisor, "open"), Path(mkdtemp(dir=root))
    async with Processes(folder) as processes:
        fleet = Run(size, folder, processes, entries)
        await fleet.recover(has_peaks=not is_quick)
    folder = Path(mkdtemp(dir=root))
    async with Processes(folder) as processes:
        stalls = StallRun(Size(50_000 // divisor, 1, "fixed"), folder, processes, entries)
        await stalls.operate(size.shards)
    rows = [
        replace(row, name=row.name.removesuffix(f"_{run.size.label}"))
        for run in (fleet, stalls)
        for row in run.rows
    ]
    return Result(rows)


def main(argv: Sequence[str]) -> int:
    parser = make_parser("scale", __doc__)
    parser.add_argument("--shards", type=int, nargs="+", default=SIZES)
    parser.add_argument("--executors", type=int, default=1_000)
    parser.add_argument("--kind", choices=("open", "fixed"), default="open")
    parser.add_argument("--entries", type=int, default=ENTRIES, help="log entries per snapshot")
    parser.add_argument("--recovery", action="store_true", help="only bulk work")
    parser.add_argument("--quick", action="store_true", help="--recovery at a tenth of the size")
    args = parser.parse_args(argv)
    if args.recovery:
        return run_benchmark(
            lambda root: measure_recovery(root, args.entries, is_quick=args.quick),
            as_json=args.json,
        )
    sizes = [Size(shards, min(args.executors, shards), args.kind) for shards in args.shards]
    return run_benchmark(lambda root: measure_sizes(root, sizes, args.entries), as_json=args.json)
