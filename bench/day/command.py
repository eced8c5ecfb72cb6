"""Plays recorded days on the real controller, in virtual time. A day takes minutes per policy.

rules      our defaults beside hashing and the rules of Uber and Mergify (the default part)
policies   our balancer with other smoothing horizons
capacity   executors that have a capacity: the demand above it, and the crowded demand
large      ten copies of a day on executors with a capacity, beside Uber's rule
executors  the fewest executors that each rule needs, by four measures
autoscale  the manual's autoscalers beside one by CPU use, and a fixed fleet

Demand is crowded if it is on a full executor, and not that of its heaviest shard. Avoidable
demand is that above capacity, without what single shards demand above a whole executor. Paused
demand is one second of a shard's load for each of its moves.

A day is a CSV file, plain or gzipped, with the columns key,step_s,loads. `loads` has a number for
each step of `step_s` seconds, with spaces between them. The first hour is not scored. By default,
the two days in bench/data are played. For three hours, a file could begin:

    key,step_s,loads
    acme,3600,12 40 7.5

Each figure is a mean over draws: the day itself, and then nine tenths of its rows in another order.
Moves and moved load are per day, the latter as a multiple of the fleet's mean total load.

Every 10 s is judged by the load of that moment. Uber's and Mergify's rules start from hashing.
Uber's has the settings of Cadence's code, and so no guard against a move that makes its target hot.
The loads of `--days` are rescaled, and hashing uses row numbers in place of the keys. The model has
these limits:

- Moves take no time and cost nothing, and load is constant within each step of the data. Both
  favour rules that react quickly.
- Nothing fails, and demand above an executor's capacity is dropped instead of queued.
- Heartbeats come every 10 s instead of 2 s, which makes a run three times as fast.
- One move changes the rest of a run, so small differences rank nothing. The moved load varies most,
  because a single shard in a burst can outweigh all other moves. The two Azure days come from one
  trace.

In `executors`, the mean demand fills five executors, so sizes are tried from six upwards. Hashing
is the mean of 20 random placements for each draw.

In `autoscale`, the model reads the leader's own figures every 15 s, without the delay of a scrape,
and an added executor joins after 30 s. The autoscaler by CPU use aims for 68 %, at the pace of
`scaled-object.yaml`. The fixed fleet has that file's mean size, rounded. Our balancer runs in all
of them. With `--shape doubling`:

For a sudden rise, all loads double after 90 minutes, and the fixed fleet has the mean size before
that. The load is *served* from the first minute with at most 1 % of avoidable demand above
capacity.
"""

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.cli import Result, make_parser, positive_int, print_result
from bench.day import autoscaled, sizing, tables
from bench.day.horizons import draw_horizons
from bench.day.plot import draw_days
from bench.day.recording import Recording, day_name, read_recording
from shard_coordinator.errors import BadFile
from tests.rig.results import Table

DATA: Final = Path(__file__).parents[1] / "data"
SHIPPED_DAYS: Final = (DATA / "azure_calls.csv.gz", DATA / "azure_time.csv.gz")
PARTS: Final = ("rules", "policies", "capacity", "large", "executors", "autoscale")


def list_files(paths: Sequence[Path], only: Sequence[str]) -> list[Path]:
    """Replace each folder by its CSV files. If `only` names any days, return just those."""
    files = []
    for path in paths:
        found = sorted([*path.glob("*.csv"), *path.glob("*.csv.gz")]) if path.is_dir() else [path]
        if not found:
            raise BadFile(f"{path} has no file that ends in .csv or .csv.gz")
        files += found
    names = [day_name(path) for path in files]
    for name in only:
        if name not in names:
            raise BadFile(f"--only: there is no day {name!r}; choose from {', '.join(names)}")
    return [path for path in files if not only or day_name(path) in only]


def measure(recordings: Sequence[Recording], args: argparse.Namespace) -> dict[str, Table]:
    """Return the part's tables, by the names of their sections in bench/README.md."""
    days = [[day.draw(number) for number in range(args.draws)] for day in recordings]
    if args.part == "executors":
        fewest, by_measure = sizing.compare(days, args.demand, args.heartbeat)
        return {"day-executors": fewest, "day-executors-measures": by_measure}
    if args.part == "autoscale":
        name = f"day-autoscale-{args.shape}" if args.shape else "day-autoscale"
        return {name: autoscaled.compare(days, args.shape, args.heartbeat, args.window)}
    return {f"day-{args.part}": _compare_on_one_size(days, args)}


def _compare_on_one_size(days: Sequence[tables.Draws], args: argparse.Namespace) -> Table:
    if args.part == "large":
        scores = tables.play_days(
            days, tables.LARGE, args.executors, args.heartbeat, args.busy / 100
        )
        return tables.large_table(days, scores)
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


def _make_parser() -> argparse.ArgumentParser:
    parser = make_parser("day", __doc__)
    parser.usage = "%(prog)s [PART] [options]"  # after --days, PART would be read as a path
    add = parser.add_argument
    add("part", nargs="?", choices=PARTS, default="rules", metavar="PART", help="listed above")
    add("--days", nargs="+", type=Path, metavar="PATH", help="other days: files, or their folder")
    add("--only", nargs="+", default=(), metavar="DAY", help="of those, such as azure_calls")
    add("--hours", type=positive_int, default=24, help="how much of each is played; default 24")
    add("--draws", type=positive_int, default=3, help="runs of each day; default 3")
    add("--executors", type=positive_int, default=8, help="for the first four parts; default 8")
    add(
        "--copies",
        type=positive_int,
        help="multiplies shards, --executors and --demand, and shifts each shard in time",
    )
    add(
        "--busy",
        type=positive_int,
        default=50,
        help="for capacity or large: mean use in %%; default 50",
    )
    add(
        "--demand",
        type=positive_int,
        default=5,
        help="for executors: mean total load / one executor's capacity; default 5",
    )
    add(
        "--shape",
        choices=autoscaled.SHAPES,
        help="for autoscale: add a daily cycle, or double the load after 90 minutes",
    )
    add("--window", type=positive_int, help="for autoscale: other seconds of stabilisation")
    add("--heartbeat", type=int, choices=(2, 5, 10), default=2, help="seconds; longer runs faster")
    add("--plot", type=Path, metavar="FILE", help="for rules or policies: write this SVG file")
    return parser


def main(argv: Sequence[str]) -> int:
    parser = _make_parser()
    args = parser.parse_args(argv)
    if args.shape and args.part != "autoscale":
        parser.error("--shape applies only to the part `autoscale`")
    if args.copies and args.part == "autoscale":
        parser.error("--copies does not apply to the part `autoscale`")
    if args.hours == 1:
        parser.error("--hours must be at least 2, because the first hour is not scored")
    if args.plot and args.part not in ("rules", "policies"):
        parser.error("--plot applies only to the parts `rules` and `policies`")
    if args.plot and (args.plot.is_dir() or not args.plot.parent.is_dir()):
        parser.error(f"--plot must name a file in an existing folder, got {args.plot}")
    copies = args.copies or (10 if args.part == "large" else 1)
    args.executors *= copies
    args.demand *= copies
    try:
        paths = list_files(args.days or SHIPPED_DAYS, args.only)
        days = [read_recording(path, args.hours, copies) for path in paths]
    except (OSError, BadFile) as error:
        parser.error(str(error))
    for day in days:
        if args.shape == "doubling" and not autoscaled.can_double(day):
            parser.error(
                f"--shape doubling needs a step that begins at minute 90; {day.name} has none"
            )
    return print_result(Result(measure(days, args)), as_json=args.json)
