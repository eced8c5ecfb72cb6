"""A job's run waits until its change is saved or discarded, in virtual time."""

import asyncio
import contextlib
from collections import Counter
from dataclasses import replace

import pytest

from shard_coordinator import Executor, LoadRecorder, Stored
from shard_coordinator.asgi import Jobs
from shard_coordinator.asgi.serving.local_shards import LocalShards
from shard_coordinator.asgi.serving.stored import StoredKeys
from shard_coordinator.testing import LocalCluster
from tests.asgi.serving.stored_service import Database


class Fees:
    """Workers whose job takes a fee from each key, once `may_return` is set."""

    def __init__(self, cluster, stack):
        self.cluster, self.stack, self.database = cluster, stack, Database()
        self.runs, self.may_return, self.values = Counter(), asyncio.Event(), {}

    async def take_fee(self, shard, state):
        self.runs[shard.key] += 1
        self.values[shard.key] = state
        await self.may_return.wait()
        state["count"] += 1

    async def start(self, name, **options):
        store = Stored(self.database.load, self.database.save, fenced=True)
        shards = LocalShards(StoredKeys(store, str, None, self), 1, LoadRecorder())
        executor = Executor(self.cluster.endpoints, namespace="test", name=name, finish_timeout_s=5)
        executor.shard(shards.run_shard)
        jobs = Jobs()
        jobs.job(every=10**7, **options)(self.take_fee)
        executor._add_job(replace(*jobs._take(), open_inputs=shards.job_inputs))
        return await self.stack.enter_async_context(executor)

    def __contains__(self, key):
        return True  # as the keys of `always`


@contextlib.asynccontextmanager
async def fees_of(key_count):
    cluster = LocalCluster(shard_count=key_count, policy={"balancer": {"mode": "off"}})
    async with cluster, contextlib.AsyncExitStack() as stack:
        yield Fees(cluster, stack)


@pytest.mark.heavy
@pytest.mark.parametrize("event", ["none", "timeout", "drain"])
async def test_a_run_is_not_repeated_because_its_save_is_slow(event):
    async with fees_of(1) as fees:
        await fees.start("a", timeout_s=20 if event == "timeout" else 600)
        await fees.cluster.until(lambda: fees.runs)
        await fees.start("b")
        fees.database.is_down = True
        fees.may_return.set()
        if event == "drain":
            await fees.cluster.operator().drain_executor("test", "a", reason="test")
        await asyncio.sleep(45)
        fees.database.is_down = False
        await asyncio.sleep(300)
        assert (fees.runs, fees.database.counts()) == ({"0": 1}, {"0": 1})


@pytest.mark.heavy
async def test_a_run_whose_change_is_discarded_is_repeated():
    async with fees_of(1) as fees:
        fees.database.edited.add("0")
        fees.may_return.set()
        await fees.start("a")
        await asyncio.sleep(300)
        assert (fees.runs, fees.database.counts()) == ({"0": 2}, {"0": 1})


@pytest.mark.heavy
async def test_keys_that_cannot_be_saved_delay_the_runs_of_others_only_briefly():
    async with fees_of(40) as fees:
        await fees.start("a")
        await fees.cluster.until(lambda: len(fees.runs) == 10)
        fees.database.refused |= fees.runs.keys()
        fees.may_return.set()
        await asyncio.sleep(9)
        assert len(fees.runs) == 10
        await asyncio.sleep(4)
        assert len(fees.database.counts()) == 30
        fees.database.refused.clear()
        await asyncio.sleep(300)
        assert list(fees.database.counts().values()) == [1] * 40
