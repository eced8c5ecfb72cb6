"""With a limit on its shards and `min_idle_s`, an executor ends idle shards for new ones.

`LocalCluster` has a real leader, in virtual time.
"""

import asyncio
import contextlib
import math
from unittest.mock import create_autospec

import pytest

from shard_coordinator import blocking, errors
from shard_coordinator._support.outcomes import outcome_of
from shard_coordinator.executor.session.retirement import RetirementReporter
from shard_coordinator.testing import LocalCluster


class Fleet:
    """Two executors, which record their starts and stops."""

    def __init__(self, cluster, router):
        self.cluster, self.router = cluster, router
        self.starts, self.stops, self.executors = [], [], {}
        self.save_s, self.broken, self.lost = {}, set(), []

    async def start(self, shard):
        self.starts.append(shard.key)

    async def stop(self, shard):
        self.stops.append(shard.key)
        await asyncio.sleep(self.save_s.get(shard.key, 0))
        if shard.key in self.broken:
            self.lost.append(shard.key)
            raise OSError("the disk is full")

    async def create(self, keys):
        """Look the keys up together, without waiting for their places."""
        await asyncio.gather(*(outcome_of(self.router.lookup, key) for key in keys))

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


@pytest.mark.parametrize(
    "options",
    [{}, {"idle_timeout_s": 600}, {"policy": {"idle_shard_ttl_s": 600}}],
    ids=["no timeout", "option", "policy"],
)
async def test_without_min_idle_s_a_new_shard_waits_and_the_log_says_so_once(options, caplog):
    async with fleet_with(max_shards=1, **options) as fleet:
        await fleet.use("1", "2", pause_s=5)
        assert "min_idle_s" not in caplog.text
        with pytest.raises(errors.Unassigned):
            await fleet.router.lookup("new", timeout_s=20)
        assert fleet.stops == []
        assert caplog.text.count("`min_idle_s`") == len(fleet.executors)


async def test_a_shard_stays_for_min_idle_s_after_its_last_use():
    async with fleet_with(max_shards=1, min_idle_s=20) as fleet:
        await fleet.use("1", "2", pause_s=5)
        await fleet.use("1", pause_s=0)
        await fleet.create(["new"])
        await fleet.cluster.until(lambda: fleet.stops)
        assert fleet.stops == ["2"]
        assert 15 <= fleet.executors[fleet.cluster.owners()["1"]].owned("1").activity.idle_s < 16


@pytest.mark.heavy
@pytest.mark.parametrize(("save_s", "lost"), [(0, 3), (0.5, 3), (5, 4)])
async def test_a_burst_of_keys_costs_few_shards_while_saves_fail(save_s, lost):
    old, new = ([f"{kind}{number}" for number in range(20)] for kind in ("old", "new"))
    async with fleet_with(max_shards=10, min_idle_s=0.5) as fleet:
        await fleet.use(*old, pause_s=0.1)
        fleet.broken, fleet.save_s = set(old), dict.fromkeys(old, save_s)
        await asyncio.gather(fleet.create(new), asyncio.sleep(20))
        assert len(fleet.lost) == lost
        fleet.broken, fleet.save_s = set(), {}
        await fleet.cluster.until(lambda: set(new) <= set(fleet.starts), within_s=30)


async def test_slow_saves_that_work_soon_run_together():
    old, new = ([f"{kind}{number}" for number in range(30)] for kind in ("old", "new"))
    async with fleet_with(max_shards=15, min_idle_s=0.5) as fleet:
        await fleet.use(*old, pause_s=0.1)
        fleet.save_s = dict.fromkeys(old, 0.9)
        began_at = fleet.cluster.now()
        await fleet.create(new)
        await fleet.cluster.until(lambda: set(new) <= set(fleet.starts))
        assert fleet.cluster.now() - began_at < 6


async def test_an_executor_whose_stops_are_busy_leaves_the_next_one_to_others():
    async with fleet_with(max_shards=2, min_idle_s=0.5, max_concurrent_callbacks=1) as fleet:
        await fleet.use(*"1234")
        owners = fleet.cluster.owners()
        await fleet.use(*sorted(owners, key=owners.get), pause_s=3)
        fleet.save_s = {key: 15 for key, owner in owners.items() if owner == "a"}
        await fleet.use("new")
        assert [owners[key] for key in fleet.stops] == ["a", "b"]


async def test_an_early_end_does_not_check_every_idle_shard(monkeypatch):
    async with fleet_with(max_shards=100, min_idle_s=0.5) as fleet:
        await fleet.create(range(200))
        await asyncio.sleep(5)
        may_end = create_autospec(RetirementReporter.may_end_early)
        may_end.side_effect = RetirementReporter.may_end_early
        monkeypatch.setattr(RetirementReporter, "may_end_early", may_end)
        await fleet.use("new", pause_s=0)
        assert 0 < may_end.call_count < 100


async def test_one_broken_shard_pauses_the_others_only_once():
    async with fleet_with(max_shards=1, min_idle_s=0.5) as fleet:
        fleet.broken = {"1"}
        await fleet.use(*"1234")
        for key in "123" * 4:
            async with asyncio.timeout(3):
                await fleet.use(key)
        assert len(fleet.lost) >= 3


@pytest.mark.parametrize("value", [-1, math.nan, "1", True])
def test_min_idle_s_must_be_a_duration(value):
    with pytest.raises(ValueError, match="min_idle_s must be a number of seconds"):
        blocking.Executor("http://127.0.0.1:1", namespace="test", min_idle_s=value)


async def test_a_full_executor_is_drained_without_force():
    async with fleet_with(max_shards=2, min_idle_s=0.5) as fleet:
        await fleet.use(*"1234")
        await asyncio.sleep(3)
        async with fleet.cluster.operator() as operator:
            await operator.drain_executor("test", "a", reason="test")
        await fleet.cluster.until(lambda: set(fleet.cluster.owners().values()) == {"b"})
        assert sorted(fleet.cluster.owners()) == ["3", "4"]
