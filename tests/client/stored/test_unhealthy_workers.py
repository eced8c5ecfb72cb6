"""Unsaved changes on a worker whose `health` function fails. The kit and the leader are real."""

import asyncio
from functools import partial

import pytest

from shard_coordinator import Executor, Stored
from shard_coordinator.testing import LocalCluster
from tests.client.stored.counters import Store


class Worker:
    """Its tenants share one `Stored`, or have one each."""

    def __init__(self, cluster, name, *, is_shared):
        self.is_healthy, self.uses, self.database = True, {}, Store()
        self.executor = Executor(
            cluster.endpoints, namespace="test", name=name, host=name, health=self.check
        )
        shared = Stored(self.database.load, save=self.database.save)

        @self.executor.shard
        async def run(shard):
            own = Stored(self.database.load, save=self.database.save)
            stored = shared if is_shared else own
            self.uses[shard.key] = partial(stored.use, shard)
            async with stored.open(shard):
                yield

    async def check(self):
        return self.is_healthy

    async def add(self, key):
        async with self.uses[key]() as counter:
            counter.value["count"] += 1


@pytest.mark.parametrize(
    ("is_shared", "stays_s"), [(False, 30), pytest.param(True, 600, marks=pytest.mark.long)]
)
async def test_a_shard_stays_on_an_unhealthy_worker_until_it_is_saved(is_shared, stays_s):
    async with LocalCluster(shard_count=4) as cluster:
        a, b = (Worker(cluster, name, is_shared=is_shared) for name in "ab")
        async with a.executor, b.executor:
            await cluster.place(dict.fromkeys("0123", "a"))
            a.is_healthy, a.database.refused = False, {"0"}
            for key in "01":
                await a.add(key)
            await asyncio.sleep(30)
            await cluster.elect()
            await asyncio.sleep(stays_s)
            assert cluster.owners() == {"0": "a", "1": "b", "2": "b", "3": "b"}
            assert (await cluster.operator().shard("test", "0")).state == "owned"
            a.database.refused = set()
            await cluster.until(lambda: len(b.executor.running()) == 4)
            assert a.database.values == {"0": {"count": 1}, "1": {"count": 1}}
