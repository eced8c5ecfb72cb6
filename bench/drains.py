"""Counts the starts that fail while a drain moves tenants that load a shared database.

The kit and the leader are real, and run in virtual time. The database is a model. Each drain runs
with the default policy, and with one under which it waits for regular heartbeats.

The database refuses or delays what exceeds its limit. Unless a row says otherwise, a load takes
about 0.1 s, in the task's first `in_use()` block. Failed starts are retried, and every attempt
counts.
"""

import asyncio
import itertools
import logging
from collections.abc import Sequence
from typing import Final

from bench.cli import Result, add_rounds_option, make_parser, positive_int, print_result
from bench.samples import Samples
from tests.fleet.drains import UNPACED, Database, Start, run_drain
from tests.fleet.harness import RepeatableLoop

SCENES: Final[dict[str, tuple[Database, Start]]] = {
    "100 connections": (Database(0.1, connections=100), "block"),
    "100 connections, loads of 0.6 s": (Database(0.6, connections=100), "block"),
    "40 connections": (Database(0.1, connections=40), "block"),
    "20 connections, loads in a generator's setup": (Database(0.1, connections=20), "setup"),
    "A pool of 10, with a timeout of 1 s": (Database(0.1, pool=10, timeout_s=1.0), "block"),
    "A quota of 100 loads a second": (Database(0.1, loads_per_s=100), "block"),
    "100 connections, loads of 0.6 s outside a block": (Database(0.6, connections=100), "hidden"),
}
POLICIES: Final = {"default": None, "unpaced": UNPACED}


def measure(rounds: int, tenants: int) -> Result:
    samples = Samples()
    for row, seed, name in itertools.product(SCENES, range(rounds), POLICIES):
        drain = run_drain(*SCENES[row], tenants_each=tenants, policy=POLICIES[name], seed=seed)
        with asyncio.Runner(loop_factory=RepeatableLoop) as runner:
            result = runner.run(drain)
        samples.add(row, f"Seconds, {name}", round(result.seconds, 1))
        samples.add(row, f"Failed starts, {name}", result.failed_starts)
    return Result({"drains": samples.to_table(heading="The database has")})


def main(argv: Sequence[str]) -> int:
    parser = make_parser("drains", __doc__)
    add_rounds_option(parser)
    parser.add_argument("--tenants", type=positive_int, default=500, help="to move (default 500)")
    args = parser.parse_args(argv)
    logging.disable(logging.ERROR)  # the kit logs each failed start
    return print_result(measure(args.rounds, args.tenants), as_json=args.json)
