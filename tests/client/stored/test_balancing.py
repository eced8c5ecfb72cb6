"""Which late saves keep a shard from moving for balance."""

import asyncio
import collections
import contextlib

import pytest

from shard_coordinator import Executor, Stored, Unavailable
from shard_coordinator.executor.shards.work import WorkWaits
from shard_coordinator.testing import LocalCluster
from tests.client.executor.runs.run_kinds import move_for_balance, reported_work
from tests.client.stored.counters import DeletingStore, Store, opened

KEYS_PER_SHARD = 6


class Fleet:
    """Workers with one database, whose shards keep changing all their keys."""

    def __init__(self, cluster):
        self.cluster, self.database, self.changes = cluster, Store(), collections.Counter()

    def worker(self, name, **options):
        stored = Stored(self.load, self.database.save, concurrency=8)
        executor = Executor(
            self.cluster.endpoints, namespace="test", name=name, host=name, **options
        )

        @executor.shard
        async def run(shard):
            async with stored.open(shard):
                task = asyncio.create_task(self.change(stored, shard))
                yield
                task.cancel()

        return executor

    async def load(self, _shard, key):
        return self.database.values.get(key, 0)

    async def change(self, stored, shard):
        while True:
            for number in range(KEYS_PER_SHARD):
                await asyncio.sleep(0.25)
                with contextlib.suppress(Unavailable):
                    async with stored.use(shard, key := f"{shard.key}-{number}") as counter:
                        counter.value += 1
                        self.changes[key] += 1


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "moved"),
    [({"delay_s": 1.5}, 2), ({"is_down": True}, 0), ({"delay_s": 150}, 0)],
    ids=["slow", "failing", "hanging"],
)
@pytest.mark.parametrize("finish_timeout_s", [None, 300])
async def test_a_new_worker_gets_shards_unless_their_saves_fail(fault, moved, finish_timeout_s):
    async with LocalCluster(shard_count=4, policy={"balancer": {"mode": "on"}}) as cluster:
        fleet = Fleet(cluster)
        async with fleet.worker("a", finish_timeout_s=finish_timeout_s):
            await cluster.settle()
            vars(fleet.database).update(fault)
            await asyncio.sleep(20)
            async with fleet.worker("b") as b:
                await asyncio.sleep(120)
                states = {
                    (await cluster.operator().shard("test", key)).state for key in cluster.owners()
                }
                shard_count = len(b.running())
                fleet.database.delay_s, fleet.database.is_down = 0.01, False
                await asyncio.sleep(15)
        assert (shard_count, states) == (moved, {"owned"})
        assert fleet.database.values == fleet.changes


async def test_a_balancing_move_does_not_begin_its_stop_beside_a_save_that_has_begun_to_hang():
    async with LocalCluster(shard_count=1) as cluster:
        fleet = Fleet(cluster)
        async with fleet.worker("a") as a:
            await cluster.until(a.running)
            shard, fleet.database.delay_s = a.owned("0"), 15
            await asyncio.sleep(3)
            move_for_balance(a)
            await asyncio.sleep(3)
            assert (shard.may_act(), reported_work(a)) == (True, [])
            await asyncio.sleep(7)
            assert (shard.may_act(), reported_work(a)) == (True, ["saves that are failing"])
            fleet.database.delay_s = 0.01


def is_busy(keys):
    waits = WorkWaits(None, on_reopen=print, on_waiting=print)
    return bool(waits.busy([keys.shard], keys.shard.activity.clock()))


@pytest.mark.usefixtures("virtual_time")
async def test_a_slow_save_makes_its_shard_busy_only_after_the_timeout():
    async with opened(store := DeletingStore()) as keys:
        await keys.add()
        store.delay_s = 20
        await asyncio.sleep(8)
        busy = [is_busy(keys)]
        await asyncio.sleep(4)
        busy.append(is_busy(keys))
    assert busy == [False, True]


@pytest.mark.usefixtures("virtual_time")
async def test_a_shard_is_busy_until_its_failed_save_succeeds_whatever_its_other_keys_do():
    async with opened(store := DeletingStore()) as keys:
        for key in ("refused", "quick", "slow"):
            await keys.add(key, waits=True)
        store.refused = {"refused"}
        await keys.add("refused")
        await asyncio.sleep(2)
        await keys.add("quick", waits=True)
        busy = [is_busy(keys)]

        async def save_slowly(changes, save=store.save_many):
            await asyncio.sleep(6 if changes[0][1] == "slow" else 0)
            await save(changes)

        store.save_many = save_slowly
        await keys.add("slow")
        await asyncio.sleep(3)
        store.refused = set()
        await asyncio.sleep(1)
        busy.append(is_busy(keys))
        assert (store.values["refused"], store.values["slow"]) == ({"count": 2}, {"count": 1})
    assert busy == [True, False]
