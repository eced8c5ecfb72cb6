"""Unsaved changes on a worker whose `health` function fails. The kit and the leader are real."""

import asyncio
import contextlib
from functools import partial

import pytest

from shard_coordinator import Executor, Misdirected, Stored
from shard_coordinator.executor.shards.work import WorkWaits
from shard_coordinator.testing import LocalCluster
from tests.client.stored.counters import DeletingStore, Store, opened


class Worker:
    """Its tenants share one `Stored`, or have one each."""

    def __init__(self, cluster, name, *, is_shared=True, **options):
        self.is_healthy, self.uses, self.database = True, {}, Store()
        self.executor = Executor(
            cluster.endpoints, namespace="test", name=name, host=name, health=self.check, **options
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


@pytest.mark.heavy
@pytest.mark.parametrize("options", [{}, {"finish_timeout_s": 60}], ids=["default", "waiting"])
async def test_a_change_just_before_the_move_is_not_lost(options):
    keys = [str(number) for number in range(30)]
    async with LocalCluster(shard_count=len(keys)) as cluster:
        a, b = Worker(cluster, "a", **options), Worker(cluster, "b", **options)
        async with a.executor, b.executor:
            await cluster.place(dict.fromkeys(keys, "a"))
            for key in keys:
                await a.add(key)
            await asyncio.sleep(2)
            a.is_healthy, a.database.refused, changed = False, set(keys), []
            await asyncio.sleep(14)
            for key in keys:  # the moves begin among these changes
                with contextlib.suppress(Misdirected):
                    await a.add(key)
                    changed.append(key)
                await asyncio.sleep(0.2)
            assert 0 < len(changed) < len(keys)
            await asyncio.sleep(150)  # longer than a stop retries its saves
            assert [key for key in keys if cluster.owners().get(key) == "a"] == changed
            a.database.refused = set()
            await cluster.until(lambda: len(b.executor.running()) == len(keys))
            assert [key for key in keys if a.database.values[key]["count"] == 2] == changed


@pytest.mark.heavy
async def test_with_a_health_check_a_move_waits_minutes_for_failing_saves():
    async with LocalCluster(shard_count=1) as cluster:
        a, b = Worker(cluster, "a"), Worker(cluster, "b")
        async with a.executor, b.executor:
            await cluster.place({"0": "a"})
            a.database.refused = {"0"}
            await a.add("0")
            await asyncio.sleep(3)
            await cluster.operator().move_shard("test", "0", "b", reason="test")
            await asyncio.sleep(200)  # longer than a stop retries its saves
            a.database.refused = set()
            await cluster.until(b.executor.running)
            assert a.database.values == {"0": {"count": 1}}


@pytest.mark.parametrize("save_s", [0.01, 0.5, 2])
async def test_a_key_that_keeps_changing_leaves_promptly_if_its_store_works(save_s):
    async with LocalCluster(shard_count=1) as cluster:
        a, b = Worker(cluster, "a"), Worker(cluster, "b")
        async with a.executor, b.executor:
            await cluster.place({"0": "a"})
            a.is_healthy, a.database.delay_s, count = False, save_s, 0
            async with asyncio.timeout(40):
                while not b.executor.running():
                    if (shard := a.executor.owned("0")) is not None:
                        with contextlib.suppress(Misdirected), shard.in_use():
                            await a.add("0")
                            count += 1
                    await asyncio.sleep(0.05)
            assert a.database.values == {"0": {"count": count}}


@pytest.mark.usefixtures("virtual_time")
async def test_failing_saves_make_a_shard_busy():
    waits, store = WorkWaits(None, on_reopen=print, on_waiting=print), DeletingStore()
    async with opened(store) as keys:
        await keys.add()
        store.is_down = True
        await asyncio.sleep(5)
        busy = waits.busy([keys.shard], keys.shard.activity.clock())
        store.is_down = False
        await asyncio.sleep(30)
        assert (busy, waits.busy([keys.shard], keys.shard.activity.clock())) == (
            [keys.shard.key],
            [],
        )
