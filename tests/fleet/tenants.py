"""Workers that run a light task per tenant, on a `LocalCluster` with the default policy."""

import asyncio
import contextlib
import random
from collections import Counter

from shard_coordinator import Executor
from shard_coordinator.testing import LocalCluster

NAMESPACE = "jobs"


class TenantFleet:
    def __init__(self, cluster, stack, load, work):
        self.cluster = cluster
        self.workers = {}
        self.counts = Counter()
        """The tenants that each worker has loaded and runs."""
        self.start_count = 0
        self.load_state = None
        """If set, each task first awaits this function."""
        self._stack, self._load, self._work = stack, load, work

    async def start(self, name, keys=None):
        worker = self.workers[name] = Executor(
            self.cluster.endpoints,
            namespace=NAMESPACE,
            name=name,
            keys=keys,
            capacity=1.0,
            rng=random.Random(name),
        )

        @worker.task(owns_tasks=True)
        async def run_tenant(shard):
            self.start_count += 1
            if self.load_state is not None:
                await self.load_state(shard)
            if self._load is not None:
                shard.set_load(self._load)
            self.counts[name] += 1
            try:
                if self._work is not None:
                    await self._work(shard)
                await asyncio.Event().wait()
            finally:
                self.counts[name] -= 1

        await self._stack.enter_async_context(worker)


@contextlib.asynccontextmanager
async def tenant_fleet(tenants, *, load=None, work=None, workers=2, **balancer):
    """Yield a fleet at rest, of workers named w0, w1 and so on.

    `tenants` is a number or a list of keys. Each tenant reports `load`, and awaits `work(shard)`.
    """
    keys = None if isinstance(tenants, int) else tenants
    size = {} if keys else {"kind": "fixed", "shard_count": tenants}
    async with LocalCluster() as cluster, contextlib.AsyncExitStack() as stack:
        operator = cluster.operator()
        await operator.create_namespace(NAMESPACE, policy={"balancer": balancer}, **size)
        fleet = TenantFleet(cluster, stack, load, work)
        for number in range(workers):
            await fleet.start(f"w{number}", keys)
        await asyncio.sleep(36)
        fleet.start_count = 0
        yield fleet
        await asyncio.gather(*(worker.leave() for worker in fleet.workers.values()))
