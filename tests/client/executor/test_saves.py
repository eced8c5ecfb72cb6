"""A shard's stop runs to its end before the key starts again, or the operator is told."""

import asyncio
import contextlib
import contextvars
import sqlite3
import threading

import pytest

from shard_coordinator import Executor, Switchboard
from shard_coordinator.testing import LocalCluster


class Counters:
    """A counter per shard, which is loaded at the start and saved by a slow stop."""

    def __init__(self, cluster, save_s):
        self.cluster, self.save_s = cluster, save_s
        self.live, self.saved, self.counted = {}, {}, {}
        self.began_at = {}
        self.saving = self.saving_max = 0

    async def start(self, shard):
        self.live[shard] = self.saved.get(shard.key, 0)

    async def stop(self, shard):
        self.began_at[shard.key] = self.cluster.now()
        self.saving += 1
        self.saving_max = max(self.saving, self.saving_max)
        await asyncio.sleep(self.save_s)
        self.saving -= 1
        self.saved[shard.key] = self.live.pop(shard)

    async def add(self, shard):
        assert self.live[shard] == self.counted.get(shard.key, 0), "started before its save"
        self.counted[shard.key] = self.live[shard] = self.live[shard] + 1
        shard.touch()

    def executor(self, name, **options):
        return self.cluster.executor(name, on_start=self.start, on_stop=self.stop, **options)

    async def fill(self, executor, count):
        """Give the executor shards, and use them in the order of their keys."""
        keys = [f"k{number:04}" for number in range(count)]
        await self.cluster.declare(*keys)
        await self.cluster.until(lambda: len(executor.running()) == count)
        for key in keys:
            await self.add(executor.owned(key))
            self.cluster.block(1e-5)
        return keys


@contextlib.asynccontextmanager
async def service(save_s, **policy):
    async with LocalCluster(policy=policy) as cluster:
        yield cluster, Counters(cluster, save_s)


@pytest.mark.long
async def test_keys_that_go_idle_together_are_saved_and_callers_wait_for_one_save():
    async with (
        service(2, idle_shard_ttl_s=20) as (cluster, counters),
        counters.executor("a") as a,
        cluster.router() as router,
    ):
        switchboard = Switchboard(a, router)

        async def call(key):
            began_at = cluster.now()
            await switchboard.call(key, counters.add, pytest.fail)
            return cluster.now() - began_at

        keys = [f"k{number}" for number in range(1000)]
        await asyncio.gather(*map(call, keys))
        await cluster.until(lambda: counters.saved)
        assert max(await asyncio.gather(*map(call, keys[::3]))) < 2.5
        await cluster.until(lambda: not cluster.owners(), within_s=300)
        assert counters.saved == counters.counted
        assert counters.saving_max == 16


@pytest.mark.parametrize("has_peer", [False, True])
async def test_saves_begin_at_once_if_nobody_stays(has_peer):
    async with service(1) as (cluster, counters), counters.executor("a") as a:
        await counters.fill(a, 4)
        async with counters.executor("b") if has_peer else contextlib.nullcontext(a) as b:
            began_at = cluster.now()
            await asyncio.gather(a.leave(), b.leave())
        assert counters.saved == counters.counted
        assert max(counters.began_at.values()) - began_at < 0.6


async def test_saves_do_not_wait_for_a_reservation():
    async with service(1) as (cluster, counters), counters.executor("a") as a:
        await counters.fill(a, 4)
        cluster.down()
        began_at = cluster.now()
        await a.leave(back_within_s=20)
        assert max(counters.began_at.values()) - began_at < 0.1


async def test_an_evicted_executor_uses_its_whole_time_and_the_rest_of_its_lease():
    async with service(2) as (cluster, counters):
        with pytest.raises(Exception, match="evicted"):  # noqa: PT012
            async with counters.executor("a") as a:
                await counters.fill(a, 100)
                shard = a.owned("k0000")
                await cluster.operator().evict_executor("test", "a", reason="test")
                try:
                    await cluster.advance(60)
                finally:
                    assert not shard.may_act()
                    assert shard.lease_left_s > 5
        assert counters.saved == counters.counted


async def test_a_stop_that_waits_after_a_regained_lease_is_not_reported_as_hung():
    async with (
        service(2) as (cluster, counters),
        counters.executor("a", max_concurrent_callbacks=1, leave_timeout_s=60) as a,
    ):
        keys = await counters.fill(a, 12)
        async with counters.executor("b"):
            cluster.down()
            await cluster.advance(11)
            cluster.up()
            await cluster.until(lambda: all(map(a.owned, keys)))
            for key in keys:
                await counters.add(a.owned(key))


async def test_a_shard_that_is_finished_during_its_start_serves_the_request():
    starts = []

    async def start(shard):
        starts.append(shard.epoch)
        shard.finish()

    async def here(shard):
        return shard.epoch

    async with (
        LocalCluster() as cluster,
        cluster.executor("a", on_start=start, on_stop=start) as a,
        cluster.router() as router,
    ):
        assert [await Switchboard(a, router).call("job", here, pytest.fail)] == starts
        await cluster.until(lambda: not cluster.owners(), within_s=2)


def plain_executor(cluster, run, **options):
    executor = Executor(cluster.endpoints, namespace="test", name="a", **options)
    executor.shard(run)
    return executor


async def test_both_halves_of_a_plain_generator_share_a_thread_and_a_context():
    saved, threads = [], set()
    variable = contextvars.ContextVar("key")
    together = threading.Barrier(4)

    def run(shard):
        token, database = variable.set(shard.key), sqlite3.connect(":memory:")
        threads.add(threading.current_thread())
        yield
        if len(saved) < 4:
            together.wait(30)
        database.close()
        saved.append(variable.get())
        variable.reset(token)

    keys = [str(number) for number in range(60)]
    async with (
        LocalCluster(shard_count=len(keys)) as cluster,
        plain_executor(cluster, run, max_concurrent_callbacks=4) as a,
    ):
        await cluster.until(lambda: len(a.running()) == len(keys))
    assert sorted(saved) == sorted(keys)
    assert len(threads) == 8
    for thread in threads:
        thread.join(30)
        assert not thread.is_alive()


async def test_a_hung_save_does_not_keep_the_shards_of_its_thread_from_saving(caplog):
    saved, returns = [], threading.Event()

    def run(shard):
        yield
        if shard.key == "0":
            returns.wait(60)
        saved.append(shard.key)

    async with (
        LocalCluster(shard_count=6) as cluster,
        plain_executor(cluster, run, max_concurrent_callbacks=1) as a,
    ):
        await cluster.until(lambda: len(a.running()) == 6)
        await cluster.advance(1)
        a.owned("0").touch()
    assert sorted(saved) == list("12345")
    returns.set()
    assert "stop_changes_thread" in caplog.text
    assert "shards_not_saved executor=a keys=['0']" in caplog.text
