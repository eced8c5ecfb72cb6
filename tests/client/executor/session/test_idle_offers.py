"""With a limit on its shards and `min_idle_s`, an executor ends idle shards for new ones.

`LocalCluster` has a real leader, in virtual time.
"""

import asyncio
import contextlib

import pytest

from shard_coordinator import errors
from shard_coordinator.testing import LocalCluster


class Fleet:
    """Two executors, which record their starts and stops."""

    def __init__(self, cluster, router):
        self.cluster, self.router = cluster, router
        self.starts, self.stops, self.executors = [], [], {}
        self.save_s = {}

    async def start(self, shard):
        self.starts.append(shard.key)

    async def stop(self, shard):
        self.stops.append(shard.key)
        await asyncio.sleep(self.save_s.get(shard.key, 0))

    async def use(self, *keys, pause_s=1.0):
        for key in keys:
            owner = await self.router.lookup(key, timeout_s=20)
            executor = self.executors[owner.executor]
            await self.cluster.until(lambda executor=executor, key=key: executor.owned(key))
            shard = executor.owned(key)
            shard.touch()
            await asyncio.sleep(pause_s)
        return shard


@contextlib.asynccontextmanager
async def fleet_with(policy=None, **options):
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        cluster = await enter(LocalCluster(policy=policy))
        fleet = Fleet(cluster, await enter(cluster.router()))
        for name in "ab":
            executor = cluster.executor(name, on_start=fleet.start, on_stop=fleet.stop, **options)
            fleet.executors[name] = await enter(executor)
        yield fleet


@pytest.mark.parametrize(
    "options",
    [
        {"max_shards": 2, "min_idle_s": 0},
        {"policy": {"max_shards_per_executor": 2, "idle_shard_ttl_s": 600}, "min_idle_s": 0.5},
    ],
    ids=["options", "policy"],
)
async def test_a_shard_ends_only_when_another_needs_its_place(options):
    async with fleet_with(**options) as fleet:
        await fleet.use(*"1234" * 3, "1")
        await asyncio.sleep(5)
        assert (fleet.starts, fleet.stops) == ([*"1234"], [])
        await fleet.use("5", "6")
        assert fleet.stops == ["2", "3"]


async def test_one_place_is_enough_also_after_an_election():
    async with fleet_with(max_shards=1, min_idle_s=0.5) as fleet:
        await fleet.use(*"123", pause_s=0)
        await fleet.cluster.elect()
        await fleet.use(*"456", pause_s=0)
        assert (fleet.starts, len(fleet.stops)) == ([*"123456"], 4)


@pytest.mark.parametrize("slow", ["1", "12"])
async def test_a_new_key_does_not_wait_for_a_slow_save_while_others_are_idle(slow):
    async with fleet_with(max_shards=2, min_idle_s=0.5) as fleet:
        fleet.save_s = dict.fromkeys(slow, 15)
        await fleet.use(*"1234")
        using = asyncio.create_task(fleet.use("5"))
        await asyncio.sleep(1.5 * len(slow))
        assert "5" in fleet.starts
        await using
        await asyncio.sleep(20)
        assert fleet.stops == [*"123"[: len(slow) + 1]]


async def test_shards_that_are_in_use_or_declared_stay():
    async with fleet_with(max_shards=1, min_idle_s=0.5) as fleet:
        await fleet.cluster.declare("declared")
        with (await fleet.use("declared", "busy")).in_use():
            with pytest.raises(errors.Unassigned):
                await fleet.router.lookup("new", timeout_s=10)
            assert fleet.stops == []
        await fleet.use("new")
        assert fleet.stops == ["busy"]


async def test_without_an_idle_timeout_no_shard_ends():
    async with fleet_with(max_shards=1) as fleet:
        await fleet.use("1", "2")
        with pytest.raises(errors.Unassigned):
            await fleet.router.lookup("new", timeout_s=10)
        assert fleet.stops == []


async def test_a_full_executor_is_drained_without_force():
    async with fleet_with(max_shards=2, min_idle_s=0.5) as fleet:
        await fleet.use(*"1234")
        await asyncio.sleep(3)
        async with fleet.cluster.operator() as operator:
            await operator.drain_executor("test", "a", reason="test")
        await fleet.cluster.until(lambda: set(fleet.cluster.owners().values()) == {"b"})
        assert sorted(fleet.cluster.owners()) == ["3", "4"]
