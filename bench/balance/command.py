"""Compares how evenly several balancing methods spread real loads over executors.

The methods are static hashing, the rules that Uber and Mergify published, and our balancer, each at
several tolerances, on constant loads. The table shows the *excess* of the hottest executor over a
lower bound, the number of moves and the moved load. Lower is better, and each rule's defaults are
in bold. `python -m bench day` compares the methods on changing loads.

The results do not depend on the machine. By default, the loads come from the data files that ship
with the project.

Any rule balances better if it may move more, so each runs at several tolerances. Each starts from
hashing and runs until it stops. Moves take no time. Each row ends with its thresholds, as multiples
of the mean load:

- Ours: urgent moves, as after a change of the fleet, and then fine tuning. `start_gap`, `stop_gap`.
- Our fine tuning: the second planner alone, as in a fleet that has not changed.
- Uber: hot, cold. Its *guard* forbids a move that makes the target hot.
- Mergify: high mark, low mark, least gain of a move.

Many of our moves are those of idle shards, which even out the counts but not the load.

`--data DIR` compares the rules on your own `key,load` files, and `--cases` lists each case beside a
solver's result.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.balance import snapshots, solver, spread, tradeoff
from bench.balance.plot import draw_tradeoff
from bench.cli import Result, make_parser, print_result
from shard_coordinator.errors import BadFile
from tests.rig.load_snapshots import Snapshot, read_snapshot, read_snapshots_in

DATA: Final = Path(__file__).parents[1] / "data"
SHIPPED_FILES: Final = (
    "flights_routes_week.csv.gz",
    "flights_carrier_dest_airtime_month.csv.gz",
    "npm_packages_2000.csv.gz",
)


def read_snapshots(folder: Path | None) -> list[Snapshot]:
    """Read the files of shard loads in a folder, or the shipped ones. Skip those without load."""
    if folder is None:
        candidates = [read_snapshot(DATA / name) for name in SHIPPED_FILES]
    else:
        candidates = list(read_snapshots_in(folder))
    return [snapshot for snapshot in candidates if snapshot.total_load > 0]


def compare_tolerances(load_snapshots: Sequence[Snapshot], plot: Path | None) -> Result:
    """Return the table of the trade-off, and draw it if `plot` is given."""
    scores = tradeoff.score_snapshots(load_snapshots)
    if plot is not None:
        plot.write_text(draw_tradeoff(scores), encoding="utf-8")
    return Result({"balance": tradeoff.snapshot_table(scores)})


def main(argv: Sequence[str]) -> int:
    parser = make_parser("balance", __doc__)
    add = parser.add_argument
    add("--data", type=Path, metavar="DIR", help="a folder of key,load CSV files")
    add("--plot", type=Path, metavar="FILE", help="draw the trade-off into this SVG file")
    add_mode = parser.add_mutually_exclusive_group().add_argument
    add_mode("--cases", action="store_true", help="only list each snapshot, beside the solver")
    add_mode("--spread", action="store_true", help="only count the spreads near the solver's")
    add("--solver-seconds", type=int, default=2, help="per case; 0 compares with a lower bound")
    args = parser.parse_args(argv)
    uses_solver = args.cases or args.spread
    if uses_solver and args.plot:
        parser.error("--cases and --spread take no --plot")
    if args.plot and (args.plot.is_dir() or not args.plot.parent.is_dir()):
        parser.error(f"--plot must name a file in an existing folder, got {args.plot}")
    if args.solver_seconds < 0:
        parser.error("--solver-seconds must not be negative")
    if args.spread and not args.solver_seconds:
        parser.error("--spread needs the solver: --solver-seconds must be above 0")
    if uses_solver and args.solver_seconds and not solver.is_installed():
        parser.error("OR-tools is missing: pip install --group bench, or pass --solver-seconds 0")
    try:
        load_snapshots = read_snapshots(args.data)
    except (OSError, BadFile, ValueError) as error:
        parser.error(str(error))
    if not load_snapshots:
        parser.error(f"{args.data} has no CSV file with the columns key,load and a load above 0")
    if args.spread:
        result = spread.compare(load_snapshots, args.solver_seconds)
    elif args.cases:
        result = Result({"balance": snapshots.compare(load_snapshots, args.solver_seconds)})
    else:
        result = compare_tolerances(load_snapshots, args.plot)
    return print_result(result, as_json=args.json)
