"""Measures how a fleet with the default policy balances and recovers, in virtual time.

Executors built on the kit play the scenarios of tests/fleet, once per seed. A fleet is level when
every shard runs and the hottest executor is within 1.25 times a lower bound on the best placement.
The run fails if a scenario's requirement is not met.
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
from tests.fleet.loads import FILES
from tests.fleet.mixed import mixed
from tests.fleet.scenarios import RECOVERY
from tests.fleet.stability import STABILITY
from tests.rig.results import progress

SCENARIOS: Final = {one.__name__: one for one in (*RECOVERY, *STABILITY, mixed)}


def measure(args: argparse.Namespace) -> Result:
    """Play each selected scenario with each seed."""
    samples, failures = Samples(), []
    for name, seed in itertools.product(args.names or SCENARIOS, args.seeds):
        loads = args.loads or list(FILES)[seed % len(FILES)]
        case = Case(seed, args.size, loads)
        result = run(SCENARIOS[name], case, progress if args.trace else None)
        progress(f"{name}, seed {seed}: {result}")
        level_s = math.inf if result.level_s is None else round(result.level_s)
        samples.add(f"`{name}`", "Seconds until level", level_s)
        samples.add(f"`{name}`", "Moves", result.moves)
        samples.add(f"`{name}`", "Shard-seconds without an owner", round(result.unowned_s))
        failures += [f"{name}, seed {seed}: {unmet}" for unmet in result.unmet]
    return Result({"fleet": samples.table("Scenario")}, failures)


def parse_seeds(text: str) -> range:
    match = re.fullmatch(r"(\d+)(?:-(\d+))?", text)
    if not match or not (seeds := range(int(match[1]), int(match[2] or match[1]) + 1)):
        raise argparse.ArgumentTypeError(f"expected a seed or a range such as 0-9, got {text!r}")
    return seeds


def main(argv: Sequence[str]) -> int:
    parser = make_parser("fleet", __doc__)
    parser.epilog = "\n".join(f"{name:25} {one.__doc__}" for name, one in SCENARIOS.items())
    add = parser.add_argument
    add("names", nargs="*", metavar="SCENARIO", help="listed below; default: all")
    add("--seeds", type=parse_seeds, default=range(3), metavar="A-B", help="default: 0-2")
    add("--size", type=int, help="executors, at least 3; default: the scenario's own number")
    add("--loads", choices=FILES, help="load file; default: each in turn, by seed")
    add("--trace", action="store_true", help="print events and each executor's load and shards")
    args = parser.parse_args(argv)
    if unknown := [name for name in args.names if name not in SCENARIOS]:
        parser.error(f"unknown scenario {', '.join(unknown)}; --help lists them")
    if args.size is not None and args.size < 3:
        parser.error("--size must be at least 3")
    logging.basicConfig(level=logging.ERROR)
    gc.set_threshold(50_000)  # the simulation creates many short-lived objects
    return print_result(measure(args), as_json=args.json)
