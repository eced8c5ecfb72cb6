"""A key that leaves the middleware's `always` ends once, and is then an ordinary key.

Two executors follow one list, on a `LocalCluster` in virtual time.
"""

import asyncio
import contextlib

import pytest

from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator.executor.key_lists.partial import PartialList
from shard_coordinator.testing import LocalCluster


class Fleet:
    def __init__(self, cluster, router):
        self.cluster, self.router = cluster, router
        self.keys, self.finished, self.executors = ["room", "other"], [], []
        self.start_s = 0

    async def start(self, _shard):
        await asyncio.sleep(self.start_s)

    async def read(self):
        return self.keys

    async def stop(self, shard):
        if shard.activity.finish.was_unlisted:
            self.finished.append(shard.key)

    async def request(self):
        """Like a request, start the room if it has ended."""
        await self.router.lookup("room", timeout_s=5)
        await asyncio.sleep(0.1)
        return any(executor.owned("room") for executor in self.executors)

    async def move(self):
        await self.cluster.move("room", "a" if self.cluster.owners()["room"] == "b" else "b")


@contextlib.asynccontextmanager
async def after_the_removal():
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        cluster = await enter(LocalCluster())
        fleet = Fleet(cluster, await enter(cluster.router()))
        for name in "ab":
            executor = await enter(cluster.executor(name, on_start=fleet.start, on_stop=fleet.stop))
            fleet.executors.append(executor)
            started = executor._components.runner.lookups.started
            keys = PartialList(fleet.read, fleet.router, started, lambda name=name: name)
            stack.push_async_callback(cancel_tasks, [asyncio.create_task(keys.run())])
        await cluster.until(lambda: "room" in cluster.owners())
        await asyncio.sleep(5)
        fleet.keys = ["other"]
        yield fleet


@pytest.mark.heavy
@pytest.mark.parametrize("then", ["stays", "moves"])
async def test_a_key_that_requests_start_again_ends_only_once(then):
    async with after_the_removal() as fleet:
        for _ in range(250):
            await fleet.request()
        if then == "moves":
            await fleet.move()
        await asyncio.sleep(70)
        assert fleet.finished == ["room"]
        assert "room" in fleet.cluster.owners()


@pytest.mark.parametrize("start_s", [0, 25])
async def test_a_key_that_moves_before_its_end_still_ends(start_s):
    async with after_the_removal() as fleet:
        fleet.start_s = start_s
        await fleet.request()
        await asyncio.sleep(3)
        assert fleet.finished == []
        await fleet.move()
        await asyncio.sleep(start_s + 20)
        assert fleet.finished == ["room"]
        assert "room" not in fleet.cluster.owners()
