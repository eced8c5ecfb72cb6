"""Compares how evenly several balancing methods spread real loads over executors.

The methods are static hashing, the rules that Uber and Mergify published, and our planner. One
table uses constant loads, with a solver's placement as the reference. The other replays loads that
change every hour. Both show the load of the hottest executor and the number of moves; lower is
better.

The results do not depend on the machine. By default, the loads come from the data files that ship
with the project.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.balance import replay, snapshots, solver, spread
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


def main(argv: Sequence[str]) -> int:
    parser = make_parser("balance", __doc__)
    parser.add_argument(
        "--data", type=Path, metavar="DIR", help="use these key,load CSV files; skips the replay"
    )
    parser.add_argument(
        "--solver-seconds", type=int, default=2, help="per case; 0 compares with a lower bound"
    )
    parser.add_argument(
        "--spread", action="store_true", help="only count how often the spread is near the solver's"
    )
    args = parser.parse_args(argv)
    if args.solver_seconds < 0:
        parser.error("--solver-seconds must not be negative")
    if args.spread and not args.solver_seconds:
        parser.error("--spread needs the solver: --solver-seconds must be above 0")
    if args.solver_seconds and not solver.is_installed():
        parser.error("OR-tools is missing: pip install '.[bench]', or pass --solver-seconds 0")
    try:
        load_snapshots = read_snapshots(args.data)
    except (OSError, BadFile) as error:
        parser.error(str(error))
    if not load_snapshots:
        parser.error(f"{args.data} has no CSV file with the columns key,load and a load above 0")
    if args.spread:
        return print_result(spread.compare(load_snapshots, args.solver_seconds), as_json=args.json)
    tables = {"balance": snapshots.compare(load_snapshots, args.solver_seconds)}
    if not args.data:
        tables["replay"] = replay.compare(replay.read_flights())
    return print_result(Result(tables), as_json=args.json)
