"""Compares the working tree with an earlier commit, by default the last release.

It measures a heartbeat, a lookup, a long poll's wake-up, a drain, and the filling of a second
worker. Each side runs its own nodes and kit on the installed packages, and the two take turns. A
ratio is the median over those pairs of turns: above 1, the working tree is slower.

`--only middleware` measures light web requests at full speed instead.

- Heartbeat, lookup: 64 simulated clients send to the leader of three nodes. The figure is the CPU
  time of its event loop.
- Long poll: One router waits at the leader, and a shard is parked or unparked.
- Drain: One of three real workers is drained over HTTP, under the default policy. Tasks start and
  stop at once.
- Second worker: As in the README, on `local://`, timed from the worker's join. If the commit's
  README does not use `local://`, both sides use one ordinary node.

A drain or fill of over 45 s is shown as `inf`. The ratio of a single pair of drains varies from 0.6
to 1.3.

`--only middleware` prints another table: the rate and the p99 of light requests at full speed. One
or two uvicorn workers serve the counter for 200 keys, over 32 or 256 connections, in turns of 1 s.
"""

import asyncio
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

from bench.cli import (
    Result,
    add_rounds_option,
    create_round_folder,
    make_parser,
    positive_int,
    run_benchmark,
)
from bench.compare.middleware import run_turn, running_counter
from bench.compare.moves import has_local_node, time_drain, time_second_worker
from bench.compare.requests import SHARDS_EACH, Leader, running_leader
from bench.samples import Samples
from tests.rig.releases import RELEASE_COMMITS, ROOT, ReleaseUnavailableError, unpack_release
from tests.rig.results import print_progress

REQUEST_TURNS: Final = 15
"""For each kind of request in a round. Every round has new nodes, as their speeds differ too."""
REQUESTS: Final[dict[str, tuple[Callable[[Leader], Awaitable[float]], str]]] = {
    f"Leader's CPU for a heartbeat with {SHARDS_EACH} loads": (
        partial(Leader.heartbeat_us, has_report=True),
        "µs",
    ),
    "Leader's CPU for an empty heartbeat": (partial(Leader.heartbeat_us, has_report=False), "µs"),
    "Leader's CPU for a lookup": (Leader.lookup_us, "µs"),
    "From a change until a long poll has it": (Leader.wake_up_s, "s"),
}
TENANT_COUNTS: Final = (2, 20)
PARTS: Final = ("requests", "drain", "second-worker")
"""The default parts. Every release has what they need."""
MIDDLEWARE_TURNS: Final = 5


async def take_turns[Side, Value](
    measure: Callable[[Side], Awaitable[Value]], now: Side, before: Side, number: int
) -> tuple[Value, Value]:
    """Measure both sides. Each goes first in every other pair of turns."""
    if number % 2:
        earlier = await measure(before)
        return await measure(now), earlier
    return await measure(now), await measure(before)


class Comparison:
    """The rounds of each part, and their results."""

    def __init__(self, root: Path, commit: str, tree: Path) -> None:
        self.samples = Samples()
        self._commit, self._tree = commit, tree
        self._new_folder = partial(create_round_folder, root)

    def add(self, row: str, pairs: Sequence[tuple[float, float]], unit: str) -> None:
        """Record a round. Each pair has the working tree's value, and then the commit's."""
        is_rate = unit == "/s"
        ratio = median(before / now if is_rate else now / before for now, before in pairs)
        self.samples.add(row, "Working tree", median(now for now, _ in pairs), unit)
        self.samples.add(row, self._commit, median(before for _, before in pairs), unit)
        self.samples.add(row, "Ratio", ratio)
        print_progress(f"{row}: {ratio:.2f}")

    async def requests(self) -> None:
        async with (
            running_leader(ROOT, self._new_folder()) as now,
            running_leader(self._tree, self._new_folder()) as before,
        ):
            for row, (turn, unit) in REQUESTS.items():
                pairs = [await take_turns(turn, now, before, n) for n in range(REQUEST_TURNS)]
                self.add(row, pairs, unit)

    async def middleware(self, workers: int) -> None:
        async with (
            running_counter(ROOT, self._new_folder(), workers) as now,
            running_counter(self._tree, self._new_folder(), workers) as before,
        ):
            for connections in (32, 256):
                turn = partial(run_turn, connections=connections)
                pairs = [await take_turns(turn, now, before, n) for n in range(MIDDLEWARE_TURNS)]
                row = f"`--workers {workers}`, {connections} connections"
                self.add(f"{row}: rate", [(new.per_s, old.per_s) for new, old in pairs], "/s")
                self.add(f"{row}: p99", [(new.p99_s, old.p99_s) for new, old in pairs], "s")

    async def drain(self, number: int, shards: int) -> None:
        async def turn(tree: Path) -> float:
            return await time_drain(tree, self._new_folder(), shards)

        pair = await take_turns(turn, ROOT, self._tree, number)
        self.add(f"A drain of {shards:,} shards", [pair], "s")

    async def second_worker(self, number: int) -> None:
        time_one = partial(time_second_worker, is_local=has_local_node(self._tree))

        async def turn(tree: Path) -> list[float]:  # both sizes at once, since they mostly wait
            runs = (time_one(tree, self._new_folder(), count) for count in TENANT_COUNTS)
            return await asyncio.gather(*runs)

        sides = await take_turns(turn, ROOT, self._tree, number)
        for count, now, before in zip(TENANT_COUNTS, *sides, strict=True):
            self.add(f"A second worker has half of {count} tenants", [(now, before)], "s")


async def measure(comparison: Comparison, parts: Sequence[str], rounds: int, shards: int) -> Result:
    for number in range(rounds):
        if "requests" in parts:
            await comparison.requests()
        if "drain" in parts:
            await comparison.drain(number, shards)
        if "second-worker" in parts:
            await comparison.second_worker(number)
        if "middleware" in parts:
            await comparison.middleware(workers=1)
            await comparison.middleware(workers=2)
    return Result({"compare": comparison.samples.to_table()})


def main(argv: Sequence[str]) -> int:
    parser = make_parser("compare", __doc__)
    parser.add_argument(
        "commit",
        nargs="?",
        default=[*RELEASE_COMMITS][-1],
        help="a released version or a git revision (default %(default)s)",
    )
    parser.add_argument(
        "--only", choices=[*PARTS, "middleware"], action="append", help="may be repeated"
    )
    parser.add_argument(
        "--shards", type=positive_int, default=1_000, help="to drain (default 1000)"
    )
    add_rounds_option(parser)
    args = parser.parse_args(argv)
    with tempfile.TemporaryDirectory(prefix="shard-coordinator-source-") as folder:
        try:
            tree = unpack_release(Path(folder), args.commit)
        except ReleaseUnavailableError as error:
            parser.error(str(error))
        run = partial(measure, parts=args.only or PARTS, rounds=args.rounds, shards=args.shards)
        return run_benchmark(
            lambda root: run(Comparison(root, args.commit, tree)), as_json=args.json
        )
