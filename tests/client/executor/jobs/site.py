"""A `LocalCluster` with workers that run scheduled jobs."""

import asyncio
import contextlib
from collections import Counter, defaultdict
from itertools import pairwise

from shard_coordinator.network.transport import TransportFailed
from shard_coordinator.testing import LocalCluster

HOUR, DAY = 3600, 86_400


class Site:
    """A cluster, whose workers record the due times of the runs that begin and that succeed."""

    def __init__(self, cluster, stack):
        self.cluster, self.stack = cluster, stack
        self.begun, self.done = defaultdict(list), defaultdict(list)
        self.duration_s = lambda _worker, _key: 0.0
        self.fails = lambda _worker, _key: False
        self.active, self.most_active = Counter(), 0
        self.jobs_route = "up"
        deliver = cluster.wire.request

        async def request(method, url, *rest):
            if url.endswith("/jobs") and self.jobs_route == "down":
                raise TransportFailed("refused", was_sent=False)
            if self.jobs_route == "read_only" and "next_ms" in repr(rest):
                raise TransportFailed("refused", was_sent=False)
            if url.endswith("/jobs") and self.jobs_route == "missing":
                url += "-unknown"
            return await deliver(method, url, *rest)

        cluster.wire.request = request

    def worker(self, name, schedule=None, **options):
        executor = self.cluster.executor(name, on_start=None, on_stop=None, **options)

        @executor.job(**schedule or {"every": HOUR})
        async def sync(shard, due):
            self.begun[shard.key].append(due)
            self.active[shard.key] += 1
            self.most_active = max(self.most_active, self.active.total())
            try:
                await asyncio.sleep(self.duration_s(name, shard.key))
            finally:
                self.active[shard.key] -= 1
            if self.fails(name, shard.key):
                raise OSError("no route to\npostgres://app:hunter2@db")
            self.done[shard.key].append(due)

        return executor

    async def start(self, *names, schedule=None, **options):
        return [await self.enter(self.worker(name, schedule, **options)) for name in names]

    async def enter(self, executor):
        return await self.stack.enter_async_context(executor)

    async def declare(self, count):
        await self.cluster.declare(*map(str, range(count)))

    async def show(self, key):
        return await self.cluster.operator().shard("test", key)

    def gaps_s(self, key):
        return [(b - a).total_seconds() for a, b in pairwise(self.done[key])]


@contextlib.asynccontextmanager
async def running_site(**options):
    async with LocalCluster(**options) as cluster, contextlib.AsyncExitStack() as stack:
        yield Site(cluster, stack)
