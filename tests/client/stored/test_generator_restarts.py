"""A generator that holds a stored value is restarted when another writer changes it."""

import asyncio
import contextlib

import pytest

from shard_coordinator import Executor, Misdirected
from shard_coordinator.stored import Stored
from shard_coordinator.testing import LocalCluster


@pytest.mark.parametrize("cancels_poller", [True, False])
async def test_the_code_after_the_yield_runs_before_the_restart(cancels_poller):
    rows, pollers = {"0": 1}, {}

    async def load(_shard, key):
        return rows[key]

    async def save(_shard, key, value):
        rows[key] = value

    async def poll(shard):
        while shard.may_act():  # noqa: ASYNC110 - as a user's poller does
            await asyncio.sleep(1)

    async def run(shard):
        async with cursors.open(shard), cursors.use(shard) as cursor:
            assert all(earlier.done() for earlier in pollers.values())
            poller = pollers[cursor.value] = asyncio.create_task(poll(shard))
            yield
            if cancels_poller:
                poller.cancel()
            else:
                await poller

    cursors = Stored(load, save)
    async with LocalCluster(shard_count=1) as cluster:
        executor = Executor(cluster.endpoints, namespace="test", name="a")
        executor.shard(run)
        async with executor:
            await cluster.until(lambda: executor.owned("0"))
            rows["0"] = 50
            async with cursors.use(executor.owned("0")) as cursor:
                with contextlib.suppress(Misdirected):  # the shard is restarting
                    await cursor.reload()
            await cluster.until(lambda: 50 in pollers, within_s=2 if cancels_poller else 32)
            assert [poller.done() for poller in pollers.values()] == [True, False]
