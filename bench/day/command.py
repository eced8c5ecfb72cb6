"""Plays recorded days on the real controller, in virtual time. A day takes minutes per policy.

rules      our defaults beside hashing and the rules of Uber and Mergify (the default part)
policies   our balancer with other smoothing horizons
capacity   executors that have a capacity, and the demand above it
autoscale  the manual's autoscaler beside one by CPU use

A day is a CSV file, plain or gzipped, with the columns key,step_s,loads. `loads` has a number for
each step of `step_s` seconds, with spaces between them. The first hour is not scored. By default,
the two days in bench/data are played.

Each figure is a mean over draws: the day itself, and then nine tenths of its rows in another order.
Moves and moved load are per day, the latter as a multiple of the fleet's mean total load.
"""

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.cli import Result, make_parser, positive_int, print_result
from bench.day import tables
from bench.day.horizons import draw_horizons
from bench.day.plot import draw_days
from bench.day.recording import Recording, read_recording
from shard_coordinator.errors import BadFile
from tests.rig.results import Table

DATA: Final = Path(__file__).parents[1] / "data"
SHIPPED_DAYS: Final = (DATA / "azure_calls.csv.gz", DATA / "azure_time.csv.gz")
PARTS: Final = ("rules", "policies", "capacity", "autoscale")


def list_files(paths: Sequence[Path]) -> list[Path]:
    """Replace each folder by its CSV files."""
    files = []
    for path in paths:
        found = sorted([*path.glob("*.csv"), *path.glob("*.csv.gz")]) if path.is_dir() else [path]
        if not found:
            raise BadFile(f"{path} has no file that ends in .csv or .csv.gz")
        files += found
    return files


def measure(recordings: Sequence[Recording], args: argparse.Namespace) -> Table:
    days = [[day.draw(number) for number in range(args.draws)] for day in recordings]
    if args.part == "autoscale":
        return tables.compare_autoscalers(days, args.heartbeat, args.window)
    if args.part == "capacity":
        scores = tables.play_days(
            days, tables.WITH_CAPACITY, args.executors, args.heartbeat, args.busy / 100
        )
        return tables.capacity_table(days, scores)
    systems = tables.RULES if args.part == "rules" else tables.POLICIES
    scores = tables.play_days(days, systems, args.executors, args.heartbeat)
    if args.plot is not None:
        args.plot.write_text(_plot(days, scores, args), encoding="utf-8")
    return tables.balance_table(days, scores, args.executors)


def _plot(days: Sequence[tables.Draws], scores: tables.Scores, args: argparse.Namespace) -> str:
    if args.part == "policies":
        others = tables.play_days(days, tables.OTHER_RULES, args.executors, args.heartbeat)
        return draw_horizons(days, scores | others, args.executors)
    hashed, ours = ([runs[0] for runs in scores[label]] for label in (tables.HASHED, tables.OURS))
    return draw_days([draws[0] for draws in days], hashed, ours)


def main(argv: Sequence[str]) -> int:
    parser = make_parser("day", __doc__)
    parser.usage = "%(prog)s [PART] [options]"  # after --days, PART would be read as a path
    add = parser.add_argument
    add("part", nargs="?", choices=PARTS, default="rules", metavar="PART", help="listed above")
    add("--days", nargs="+", type=Path, metavar="PATH", help="other days: files, or their folder")
    add("--hours", type=positive_int, default=24, help="how much of each is played; default 24")
    add("--draws", type=positive_int, default=3, help="runs of each day; default 3")
    add("--executors", type=positive_int, default=8, help="except for autoscale; default 8")
    add("--busy", type=positive_int, default=50, help="for capacity: mean use in %%; default 50")
    add("--window", type=positive_int, help="for autoscale: seconds of stabilisation; default 600")
    add("--heartbeat", type=int, choices=(2, 5, 10), default=2, help="seconds; longer runs faster")
    add("--plot", type=Path, metavar="FILE", help="for rules or policies: write this SVG file")
    args = parser.parse_args(argv)
    if args.hours == 1:
        parser.error("--hours must be at least 2, because the first hour is not scored")
    if args.plot and args.part not in ("rules", "policies"):
        parser.error("--plot applies only to the parts `rules` and `policies`")
    if args.plot and (args.plot.is_dir() or not args.plot.parent.is_dir()):
        parser.error(f"--plot must name a file in an existing folder, got {args.plot}")
    try:
        days = [read_recording(path, args.hours) for path in list_files(args.days or SHIPPED_DAYS)]
    except (OSError, BadFile) as error:
        parser.error(str(error))
    return print_result(Result({f"day-{args.part}": measure(days, args)}), as_json=args.json)
