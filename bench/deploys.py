"""Counts how often a deploy starts each tenant, beside consistent hashing.

The kit and the leader are real, and run in virtual time with the default policy. Hashing is
rendezvous hashing, which follows the same joins and exits at once.

A process takes 4 to 8 s to start, and a tenant 0.5 s. Starts count until a minute after the deploy.
"""

import asyncio
import itertools
import logging
import math
import random
from collections.abc import Sequence
from contextlib import AsyncExitStack
from hashlib import blake2s
from typing import Final, NamedTuple

from bench.cli import Result, add_rounds_option, make_parser, positive_int, print_result
from bench.samples import Samples
from shard_coordinator import Executor, Shard
from shard_coordinator.testing import LocalCluster
from tests.fleet.harness import RepeatableLoop

NAMESPACE: Final = "tenants"
TENANTS_EACH: Final = 10
USE: Final = 0.6
SETTLE_S: Final = 60
"""The time before the deploy, and the time after it in which starts still count."""


class Style(NamedTuple):
    """A way to deploy. Without a surge, workers restart under their names, one at a time."""

    surge_percent: int
    unavailable_percent: int
    ready_s: float


STYLES: Final = {
    "The worker's Kubernetes file: 10 % more pods, ready after 60 s": Style(10, 0, 60),
    "A Deployment's defaults: 25 % more and 25 % fewer, ready after 5 s": Style(25, 25, 5),
    "Blue-green: all new workers start 30 s before the old ones stop": Style(100, 0, 30),
    "A StatefulSet: one restart at a time, ready after 5 s": Style(0, 0, 5),
}


class Fleet:
    """Workers whose tenants have unequal, constant loads."""

    def __init__(self, cluster: LocalCluster, size: int, seed: int) -> None:
        self._cluster, self._rng = cluster, random.Random(seed)
        self.loads = {f"t{n}": self._rng.expovariate(1) for n in range(size * TENANTS_EACH)}
        self._capacity = sum(self.loads.values()) / size / USE
        self.workers: dict[str, AsyncExitStack] = {}
        self._hashed_owners: dict[str, str] = {}
        self.starts = self.hashed_starts = 0

    async def start(self, version: str, name: str = "") -> None:
        name = name or f"w{self._rng.getrandbits(48):x}"
        running: dict[str, float] = {}

        async def on_start(shard: Shard) -> None:
            self.starts += 1
            running[shard.key] = self.loads[shard.key]
            await asyncio.sleep(0.5)

        async def on_stop(shard: Shard) -> None:
            del running[shard.key]

        async def read_loads() -> dict[str, float]:
            return running.copy()

        await asyncio.sleep(self._rng.uniform(4, 8))  # the process starts
        executor = Executor(
            self._cluster.endpoints,
            namespace=NAMESPACE,
            name=name,
            host=name,
            version=version,
            capacity=self._capacity,
            loads=read_loads,
            on_start=on_start,
            on_stop=on_stop,
            rng=random.Random(self._rng.random()),
        )
        self.workers[name] = AsyncExitStack()
        self._rehash()
        await self.workers[name].enter_async_context(executor)

    async def stop(self, name: str) -> None:
        async with self.workers.pop(name):
            # Hashing sees the workers that stop together as one change.
            await asyncio.sleep(0)
            self._rehash()

    async def deploy(self, style: Style) -> None:
        old = [*self.workers]
        surge = math.ceil(len(old) * style.surge_percent / 100)
        unavailable = len(old) * style.unavailable_percent // 100 if surge else 1

        async def replace_in_turn(*, starts_first: bool) -> None:
            while old:
                name = old.pop()
                if not starts_first:
                    await self.stop(name)
                await self.start("new", "" if surge else name)
                await asyncio.sleep(style.ready_s)
                if starts_first:
                    await self.stop(name)

        await asyncio.gather(
            *(replace_in_turn(starts_first=n < surge) for n in range(surge + unavailable))
        )

    def _rehash(self) -> None:
        for key in self.loads if self.workers else ():
            _, owner = max((blake2s(f"{key} {one}".encode()).digest(), one) for one in self.workers)
            self.hashed_starts += self._hashed_owners.get(key) != owner
            self._hashed_owners[key] = owner


async def count_starts(style: Style, size: int, seed: int) -> tuple[float, float]:
    """Return our starts per tenant in one deploy, and those of hashing."""
    async with LocalCluster(seed=seed, time_limit_s=86_400) as cluster:
        fleet = Fleet(cluster, size, seed)
        await cluster.operator().create_namespace(NAMESPACE)
        await cluster.operator().declare_shards(NAMESPACE, [*fleet.loads])
        try:
            await asyncio.gather(*(fleet.start("old") for _ in range(size)))
            await asyncio.sleep(SETTLE_S)
            fleet.starts = fleet.hashed_starts = 0
            await fleet.deploy(style)
            await asyncio.sleep(SETTLE_S)
            return fleet.starts / len(fleet.loads), fleet.hashed_starts / len(fleet.loads)
        finally:
            await asyncio.gather(*map(fleet.stop, [*fleet.workers]))


def measure(rounds: int, size: int) -> Result:
    samples = Samples()
    for row, seed in itertools.product(STYLES, range(rounds)):
        with asyncio.Runner(loop_factory=RepeatableLoop) as runner:
            ours, hashed = runner.run(count_starts(STYLES[row], size, seed))
        samples.add(row, "Shard Coordinator", ours)
        samples.add(row, "Consistent hashing", hashed)
    return Result({"deploys": samples.to_table(heading="Starts per tenant")})


def main(argv: Sequence[str]) -> int:
    parser = make_parser("deploys", __doc__)
    add_rounds_option(parser)
    parser.add_argument("--workers", type=positive_int, default=12, help="default 12")
    args = parser.parse_args(argv)
    logging.disable(logging.WARNING)
    return print_result(measure(args.rounds, args.workers), as_json=args.json)
