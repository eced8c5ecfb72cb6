"""Drains one of three workers in virtual time, while each start loads a shared database."""

import asyncio
import contextlib
import math
import random
from collections import Counter, deque
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from shard_coordinator import Executor, Shard
from shard_coordinator.testing import LocalCluster

Start = Literal["setup", "block", "hidden"]
"""Where a tenant loads: before the `yield` of `@executor.shard`, in its task's first `in_use()`
block, or in its task outside any block, so that it looks started."""

UNPACED: Final = {"balancer": {"max_in_flight": 32}}
"""A policy with the default values, under which a drain waits for regular heartbeats."""


@dataclass(frozen=True)
class Database:
    """A model of what the tenants share."""

    load_s: float = 0.0
    connections: float = math.inf
    """A load beyond this many at once is refused."""
    loads_per_s: float = math.inf
    """So is one beyond this many within a second."""
    pool: int = 1_000_000
    """A load beyond this many at once waits, and fails after `timeout_s` in all."""
    timeout_s: float = 5.0


class DrainResult(NamedTuple):
    seconds: float
    """Until every tenant that can work has loaded on another worker."""
    failed_starts: int


class _Tenants:
    def __init__(self, start: Start, broken: set[str], seed: int) -> None:
        self.running: Counter[str] = Counter()
        self.failed_starts = self._loading = 0
        self._start, self._broken, self._rng = start, broken, random.Random(seed)
        self._admitted_at: deque[float] = deque()
        self.use(Database())

    def use(self, database: Database) -> None:
        self._database, self._pool = database, asyncio.Semaphore(database.pool)

    def run_on(self, worker: Executor, name: str) -> None:
        async def setup(shard: Shard) -> AsyncIterator[None]:
            if shard.key in self._broken:
                raise ValueError("this tenant always fails")
            with shard.in_use() if self._start == "block" else contextlib.nullcontext():
                try:
                    await self._load()
                except ConnectionError, TimeoutError:
                    self.failed_starts += 1
                    raise
            self.running[name] += 1
            try:
                yield
            finally:
                self.running[name] -= 1

        async def task(shard: Shard) -> None:
            async with contextlib.asynccontextmanager(setup)(shard):
                await asyncio.Event().wait()

        if self._start == "setup":
            worker.shard(setup)
        else:
            worker.task(task)

    async def _load(self) -> None:
        database, now = self._database, asyncio.get_running_loop().time()
        while self._admitted_at and self._admitted_at[0] <= now - 1:
            self._admitted_at.popleft()
        if self._loading >= database.connections or len(self._admitted_at) >= database.loads_per_s:
            raise ConnectionError("the database is busy")
        self._admitted_at.append(now)
        self._loading += 1
        try:
            async with asyncio.timeout(database.timeout_s), self._pool:
                await asyncio.sleep(database.load_s * self._rng.uniform(0.5, 1.5))
        finally:
            self._loading -= 1


async def run_drain(
    database: Database,
    start: Start,
    *,
    tenants_each: int,
    policy: Mapping[str, object] | None = None,
    broken_ratio: float = 0.0,
    elect_after_s: float | None = None,
    seed: int = 0,
) -> DrainResult:
    """Start the fleet without the database's limits, and drain a worker under them."""
    count, rng = 3 * tenants_each, random.Random(seed)
    broken = {str(key) for key in rng.sample(range(count), round(broken_ratio * count))}
    tenants, names = _Tenants(start, broken, seed), ("drained", "a", "b")
    async with LocalCluster(seed=seed) as cluster, contextlib.AsyncExitStack() as stack:
        operator = cluster.operator()
        await operator.create_namespace("tenants", kind="fixed", shard_count=count, policy=policy)
        workers = [
            Executor(
                cluster.endpoints, namespace="tenants", name=name, rng=random.Random(rng.random())
            )
            for name in names
        ]
        for name, worker in zip(names, workers, strict=True):
            tenants.run_on(worker, name)
            await stack.enter_async_context(worker)
            await asyncio.sleep(rng.uniform(0, 1))
        await asyncio.sleep(rng.uniform(20, 22))
        tenants.use(database)
        began_at = cluster.now()
        await operator.drain_executor("tenants", "drained", reason="maintenance")
        if elect_after_s is not None:
            await asyncio.sleep(elect_after_s)
            await cluster.elect()
        async with asyncio.timeout(1_200):
            while tenants.running["a"] + tenants.running["b"] < count - len(broken):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        result = DrainResult(cluster.now() - began_at, tenants.failed_starts)
        await asyncio.gather(*(worker.leave() for worker in workers))
    return result
