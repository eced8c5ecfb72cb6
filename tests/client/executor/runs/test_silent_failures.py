"""Failures of a start, or of a state's own task, and a replaced `state`, reach the log."""

import asyncio

import pytest

from shard_coordinator.testing import LocalCluster
from tests.client.executor.runs.run_kinds import forever


@pytest.mark.parametrize("callback", ["on_start", "on_stop"])
async def test_a_callback_that_awaits_a_cancelled_future_is_logged(callback, caplog):
    async def work(_shard):
        pass

    async def fail(_shard):
        future = asyncio.get_running_loop().create_future()
        future.cancel()
        await future

    callbacks = dict.fromkeys(["on_start", "on_stop"], work) | {callback: fail}
    async with LocalCluster(shard_count=1) as cluster, cluster.executor("a", **callbacks):
        await cluster.advance(2)
    assert "callback_failed" in caplog.text
    assert "await future" in caplog.text


async def test_a_start_that_is_cancelled_by_a_library_is_closed_like_one_that_raises(caplog):
    async def names_in_log(error):
        children = []

        async def start(_shard):
            children.append(asyncio.create_task(forever()))
            raise error

        caplog.clear()
        async with (
            LocalCluster(shard_count=1) as cluster,
            cluster.executor("a", on_start=start, on_stop=start),
        ):
            await cluster.advance(30)
        have_ended = {child.done() for child in children}
        for child in children:
            child.cancel()
        return have_ended, {record.getMessage().split()[0] for record in caplog.records}

    assert await names_in_log(asyncio.CancelledError) == await names_in_log(OSError)
