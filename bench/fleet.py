"""Measures how a fleet with the default policy balances and recovers, in virtual time.

A scenario (see tests/fleet) disturbs a fleet of executors, for example by adding or killing some.
Each runs once per seed, with shard loads drawn from a data file. The table shows:

- the seconds from the last disturbance until the fleet is balanced, which the table calls "level";
- the number of shard moves;
- the time without an owner, summed over all shards.

A fleet is balanced when every shard runs, and the hottest executor's load is at most 1.25 times the
best possible.

Each scenario also states requirements, such as a deadline. The run fails if one is not met.
"""

import argparse
import gc
import itertools
import logging
import math
import re
from collections.abc import Sequence
from typing import Final

from bench.cli import Result, make_parser, print_result
from bench.samples import Samples
from tests.fleet.backlog import BACKLOG_SCENARIOS
from tests.fleet.harness import ORDINARY_FLEET, RunParameters, run_scenario
from tests.fleet.loads import LOAD_FILES
from tests.fleet.mixed import mixed
from tests.fleet.scenarios import RECOVERY_SCENARIOS
from tests.fleet.stability import STABILITY_SCENARIOS
from tests.rig.results import print_progress

SCENARIOS: Final = {
    scenario.__name__: scenario
    for scenario in (*RECOVERY_SCENARIOS, *STABILITY_SCENARIOS, *BACKLOG_SCENARIOS, mixed)
}


def _parameters(args: argparse.Namespace, seed: int) -> RunParameters:
    if args.tenants:
        size = args.size or ORDINARY_FLEET.size
        return RunParameters(seed, size, args.loads or ORDINARY_FLEET.load_file, args.tenants)
    # Unless `--loads` names a file, consecutive seeds take the files in turn.
    return RunParameters(seed, args.size, args.loads or list(LOAD_FILES)[seed % len(LOAD_FILES)])


def measure(args: argparse.Namespace) -> Result:
    """Run each selected scenario with each seed."""
    samples, failures = Samples(), []
    for name, seed in itertools.product(args.names or SCENARIOS, args.seeds):
        parameters = _parameters(args, seed)
        result = run_scenario(
            SCENARIOS[name], parameters, trace=print_progress if args.trace else None
        )
        print_progress(f"{name}, seed {seed}: {result}")
        # A fleet that never became balanced is shown as taking infinitely long.
        seconds = math.inf if result.balanced_after_s is None else round(result.balanced_after_s)
        row = f"`{name}`"
        samples.add(row, "Seconds until level", seconds)
        samples.add(row, "Moves", result.move_count)
        samples.add(row, "Shard-seconds without an owner", round(result.downtime_s))
        if args.tenants:
            samples.add(row, "Jobs cut", result.cut_job_count)
            samples.add(row, "Jobs run twice", result.repeated_job_count)
        failures += [f"{name}, seed {seed}: {unmet}" for unmet in result.unmet_requirements]
    return Result({"fleet": samples.to_table(heading="Scenario")}, failures)


def parse_seeds(text: str) -> range:
    """Parse one seed, such as `3`, or an inclusive range, such as `0-9`."""
    if match := re.fullmatch(r"(?P<first>\d+)(-(?P<last>\d+))?", text):
        first, last = int(match["first"]), int(match["last"] or match["first"])
        if first <= last:
            return range(first, last + 1)
    raise argparse.ArgumentTypeError(f"expected a seed or a range such as 0-9, got {text!r}")


def main(argv: Sequence[str]) -> int:
    parser = make_parser("fleet", __doc__)
    parser.epilog = "\n".join(
        f"{name:25} {scenario.__doc__}" for name, scenario in SCENARIOS.items()
    )
    parser.add_argument("names", nargs="*", metavar="SCENARIO", help="listed below; default: all")
    parser.add_argument(
        "--seeds", type=parse_seeds, default=range(3), metavar="A-B", help="default: 0-2"
    )
    parser.add_argument(
        "--size", type=int, help="executors, at least 3; default: the scenario's own number"
    )
    parser.add_argument(
        "--loads", choices=LOAD_FILES, help="load file; default: each in turn, by seed"
    )
    parser.add_argument(
        "--tenants",
        type=int,
        help="use the ordinary fleet: a task for each of this many tenants, usually 1000",
    )
    parser.add_argument(
        "--trace", action="store_true", help="print events and each executor's load and shards"
    )
    args = parser.parse_args(argv)
    if unknown := [name for name in args.names if name not in SCENARIOS]:
        parser.error(f"unknown scenario {', '.join(unknown)}; --help lists them")
    if args.size is not None and args.size < 3:
        parser.error("--size must be at least 3")
    if args.tenants is not None and args.tenants < 20:
        parser.error("--tenants must be at least 20")
    logging.basicConfig(level=logging.ERROR)
    gc.set_threshold(50_000)  # the simulation creates many short-lived objects
    return print_result(measure(args), as_json=args.json)
