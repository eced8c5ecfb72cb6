"""Failures of a start, or of a state's own task, and a replaced `state`, reach the log."""

import asyncio

import pytest

from shard_coordinator import Executor, Stored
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


@pytest.mark.parametrize("user", ["nobody", "task", "job", "request"])
async def test_a_failed_task_of_a_state_restarts_only_a_shard_that_has_no_other_use(user, caplog):
    loads = []

    async def consume():
        await asyncio.sleep(1)
        if len(loads) == 1:
            raise ConnectionResetError("the broker has gone")

    async def state(shard):
        loads.append(shard)
        consumer = asyncio.create_task(consume())
        yield {} if user == "request" else None
        consumer.cancel()

    async with LocalCluster(shard_count=1) as cluster:
        executor = Executor(cluster.endpoints, namespace="test", state=state)
        if user == "task":
            executor.task(forever)
        elif user == "job":
            executor.job(every=3600, name="report")(lambda _shard: None)
        async with executor:
            await cluster.advance(10)
            assert executor.owned("0")
    assert len(loads) == (2 if user == "nobody" else 1)
    assert ("shard_task_failed" in caplog.text) == (user != "nobody")
    assert "the broker has gone" in caplog.text


class Account:
    """It can be changed, although it has a hash."""


@pytest.mark.parametrize(
    ("make", "takes_stored", "warnings"),
    [(list, False, 1), (Account, False, 1), (list, True, 0), (lambda: float("1"), False, 0)],
)
async def test_a_task_that_keeps_a_replaced_state_is_told_once(
    make, takes_stored, warnings, caplog
):
    async def load(_shard, _key):
        return make()

    async def ignore(*_):
        pass

    async def with_state(_shard, state):  # noqa: ARG001
        runs.append(1)
        await forever()

    async def with_both(shard, state, stored):  # noqa: ARG001
        await with_state(shard, state)

    store, runs = Stored(load, ignore), []
    async with LocalCluster(shard_count=1) as cluster:
        executor = Executor(cluster.endpoints, namespace="test", state=store)
        executor.task(with_both if takes_stored else with_state)
        async with executor:
            await cluster.until(lambda: runs)
            async with store.use(executor.owned("0")) as stored:
                stored.value = stored.value
                assert "state_replaced" not in caplog.text
                stored.value = make()
                stored.value = make()
            await cluster.advance(5)
    assert (caplog.text.count("state_replaced"), runs) == (warnings, [1])
