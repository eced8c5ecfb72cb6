"""Measures how a fleet with the default policy balances and recovers, in virtual time.

A scenario (see tests/fleet) disturbs a fleet of executors, for example by adding or killing some.
Each runs once per seed, with shard loads drawn from a data file. The table shows:

- the seconds from the last disturbance until the fleet is level: every shard runs, and the hottest
  executor's load is at most 1.25 times a lower bound on what any placement could achieve;
- the number of shard moves;
- the time without an owner, summed over all shards.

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
from tests.fleet.harness import Case, run
from tests.fleet.loads import FILES as LOAD_FILES
from tests.fleet.mixed import mixed
from tests.fleet.scenarios import RECOVERY
from tests.fleet.stability import STABILITY
from tests.rig.results import print_progress

SCENARIOS: Final = {scenario.__name__: scenario for scenario in (*RECOVERY, *STABILITY, mixed)}


def measure(args: argparse.Namespace) -> Result:
    """Run each selected scenario with each seed."""
    samples, failures = Samples(), []
    for name, seed in itertools.product(args.names or SCENARIOS, args.seeds):
        load_file = args.loads or list(LOAD_FILES)[seed % len(LOAD_FILES)]
        case = Case(seed=seed, size=args.size, loads=load_file)
        result = run(SCENARIOS[name], case, print_progress if args.trace else None)
        print_progress(f"{name}, seed {seed}: {result}")
        # A fleet that never became level is shown as taking infinitely long.
        level_s = math.inf if result.level_s is None else round(result.level_s)
        samples.add(f"`{name}`", "Seconds until level", level_s)
        samples.add(f"`{name}`", "Moves", result.moves)
        samples.add(f"`{name}`", "Shard-seconds without an owner", round(result.unowned_s))
        failures += [f"{name}, seed {seed}: {requirement}" for requirement in result.unmet]
    return Result({"fleet": samples.to_table(heading="Scenario")}, failures)


def parse_seeds(text: str) -> range:
    """Parse one seed, such as `3`, or an inclusive range, such as `0-9`."""
    match = re.fullmatch(r"(\d+)(?:-(\d+))?", text)
    seeds = range(int(match[1]), int(match[2] or match[1]) + 1) if match else range(0)
    if not seeds:
        raise argparse.ArgumentTypeError(f"expected a seed or a range such as 0-9, got {text!r}")
    return seeds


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
        "--trace", action="store_true", help="print events and each executor's load and shards"
    )
    args = parser.parse_args(argv)
    if unknown := [name for name in args.names if name not in SCENARIOS]:
        parser.error(f"unknown scenario {', '.join(unknown)}; --help lists them")
    if args.size is not None and args.size < 3:
        parser.error("--size must be at least 3")
    logging.basicConfig(level=logging.ERROR)
    gc.set_threshold(50_000)  # the simulation creates many short-lived objects
    return print_result(measure(args), as_json=args.json)
