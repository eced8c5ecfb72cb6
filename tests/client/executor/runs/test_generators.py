"""A generator registered with `@executor.shard` replaces `on_start` and `on_stop`.

The code before its `yield` starts the shard, and the code after it stops the shard. Some tests run
an executor in a `LocalCluster`. The others call the adapter `GeneratorCallbacks` directly, with a
`LoneShard`: a shard handle that needs no coordinator.
"""

import asyncio
import contextlib
import contextvars
import functools
import itertools
import sqlite3
import threading

import pytest

from shard_coordinator import Executor
from shard_coordinator.executor.runs.code import ShardCode
from shard_coordinator.executor.shards.failures import FailureLog
from shard_coordinator.executor.shards.shard_run import ShardRun
from shard_coordinator.testing import LocalCluster, LoneShard


def shard_run(function):
    code, handle = ShardCode(on_start=None, on_stop=None), LoneShard("orders")
    code.register_generator(function, concurrency=1)
    return ShardRun(handle, handle._state, code, FailureLog(), lambda _: None)


async def stop(shard):
    shard.begin_stop()
    await shard.stop()


def new_executor(cluster, name="a", **options):
    return Executor(cluster.endpoints, namespace="test", name=name, **options)


async def test_a_generator_starts_before_its_yield_and_stops_after_it():
    may_act_in_start, may_act_in_stop = [], []
    async with LocalCluster() as cluster:
        executor = new_executor(cluster)

        @executor.shard
        async def run(shard):
            may_act_in_start.append((shard.key, shard.may_act()))
            yield
            may_act_in_stop.append((shard.key, shard.may_act()))

        async with executor:
            await cluster.declare("orders", "mail")
            assert sorted(may_act_in_start) == [("mail", True), ("orders", True)]
            assert may_act_in_stop == []
            await cluster.operator().drain_shard("test", "mail", reason="test")  # parks it
            await cluster.settle()
            assert may_act_in_stop == [("mail", False)]
        assert may_act_in_stop == [("mail", False), ("orders", False)]


async def test_an_error_before_the_yield_is_a_failed_start():
    tries = []
    async with LocalCluster() as cluster:
        executor = new_executor(cluster)

        @executor.shard
        async def run(shard):
            tries.append(shard.epoch)
            if len(tries) == 1:
                raise OSError("the disk is not there yet")
            yield

        async with executor:
            await cluster.declare("orders")
            await cluster.until(lambda: "orders" in executor.running())
        assert len(tries) >= 2


async def test_a_task_group_may_stay_open_over_the_yield():
    """Start and stop are called from different tasks, and neither may raise."""
    never_set = asyncio.Event()

    async def run(_shard):
        async with asyncio.TaskGroup() as tasks:
            work = tasks.create_task(never_set.wait())
            yield
            work.cancel()

    shard = shard_run(run)
    await asyncio.create_task(shard.start())
    await asyncio.create_task(stop(shard))


async def test_an_error_while_running_is_logged_and_raised_by_stop(caplog):
    async def run(_shard):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(asyncio.to_thread(int, "no number"))  # raises ValueError
            yield
            await asyncio.sleep(10)

    shard = shard_run(run)
    await shard.start()
    async with asyncio.timeout(5):
        while "shard_body_failed shard=orders" not in caplog.text:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    with pytest.raises(ExceptionGroup):
        await stop(shard)


async def test_cancelling_a_start_cancels_the_generator():
    calls = []

    async def run(_shard):
        try:
            await asyncio.Event().wait()
            yield
        finally:
            calls.append("cleaned up")

    start = asyncio.create_task(shard_run(run).start())
    await asyncio.sleep(0.01)  # lets the generator begin to wait
    start.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await start
    await asyncio.sleep(0.01)  # lets its `finally` block run
    assert calls == ["cleaned up"]


async def test_a_generator_must_yield_exactly_once():
    async def never(_shard):
        if False:
            yield

    async def twice(_shard):
        yield
        yield

    with pytest.raises(RuntimeError, match="without a `yield`"):
        await shard_run(never).start()
    shard = shard_run(twice)
    await shard.start()
    with pytest.raises(RuntimeError, match="more than once"):
        await stop(shard)


async def test_a_synchronous_generator_runs_outside_the_main_thread():
    calls = []

    def run(shard):
        calls.append(("start", shard.key, threading.current_thread() is threading.main_thread()))
        yield
        calls.append(("stop", shard.key, threading.current_thread() is threading.main_thread()))

    shard = shard_run(run)
    await shard.start()
    assert calls == [("start", "orders", False)]
    await stop(shard)
    assert calls == [("start", "orders", False), ("stop", "orders", False)]


async def test_stopping_a_shard_whose_generator_never_started_does_nothing():
    """This happens when a handoff's target has run `on_prepare`, but never gets the shard."""

    async def run(_shard):
        yield

    await stop(shard_run(run))  # without a start, and must not raise


async def test_either_callbacks_or_a_generator_are_required():
    async def run(_shard):
        yield

    async def callback(_shard):
        pass

    async with LocalCluster() as cluster:
        with pytest.raises(ValueError, match="both"):
            new_executor(cluster, on_start=callback)
        with pytest.raises(RuntimeError, match="cannot combine"):
            new_executor(cluster, on_start=callback, on_stop=callback).shard(run)
        with pytest.raises(TypeError, match="must be a generator"):
            new_executor(cluster).shard(callback)
        with pytest.raises(RuntimeError, match="no callbacks"):
            async with new_executor(cluster):
                pass


def generator_executor(cluster, run, **options):
    executor = new_executor(cluster, **options)
    executor.shard(run)
    return executor


async def test_both_halves_of_a_synchronous_generator_share_a_thread_and_a_context():
    saved, threads = [], set()
    variable = contextvars.ContextVar("key")
    barrier, stop_numbers = threading.Barrier(4), itertools.count()

    def run(shard):
        token, database = variable.set(shard.key), sqlite3.connect(":memory:")
        threads.add(threading.current_thread())
        yield
        # The first four stops wait for each other, which proves that they run concurrently.
        if next(stop_numbers) < 4:
            barrier.wait(30)
        # SQLite raises in another thread, and `variable.reset` raises in another context.
        database.close()
        saved.append(variable.get())
        variable.reset(token)

    keys = [str(number) for number in range(60)]
    async with (
        LocalCluster(shard_count=len(keys)) as cluster,
        generator_executor(cluster, run, max_concurrent_callbacks=4) as a,
    ):
        await cluster.until(lambda: len(a.running()) == len(keys))
    assert sorted(saved) == sorted(keys)
    assert len(threads) == 8  # the thread pool has twice `max_concurrent_callbacks`
    for thread in threads:
        thread.join(30)
        assert not thread.is_alive()


@pytest.mark.heavy
async def test_a_hung_save_does_not_keep_the_shards_of_its_thread_from_saving(caplog):
    """Six shards share the pool's two threads, and each stop needs the thread of its start."""
    saved, hung_save_may_end = [], threading.Event()

    def run(shard):
        yield
        if shard.key == "0":
            hung_save_may_end.wait(60)
        saved.append(shard.key)

    async with (
        LocalCluster(shard_count=6) as cluster,
        generator_executor(cluster, run, max_concurrent_callbacks=1) as a,
    ):
        await cluster.until(lambda: len(a.running()) == 6)
        # Make "0" the most recently used shard, because that one stops first.
        await cluster.advance(1)
        a.owned("0").touch()
    assert sorted(saved) == list("12345")
    hung_save_may_end.set()
    # The other stops moved to another thread, with a warning. Only the hung shard is unsaved.
    assert "stop_changes_thread" in caplog.text
    assert "shards_not_saved executor=a keys=['0']" in caplog.text


async def test_shards_start_and_stop_under_the_eager_task_factory():
    async def run(_shard):
        yield

    async def noop(_shard):
        pass

    loop = asyncio.get_running_loop()
    loop.set_task_factory(asyncio.eager_task_factory)
    try:
        async with LocalCluster(shard_count=2) as cluster, generator_executor(cluster, run) as a:
            await cluster.until(lambda: len(a.running()) == 2)
            async with new_executor(cluster, "b", on_start=noop, on_stop=noop) as b:
                await a.leave()
                await cluster.until(lambda: len(b.running()) == 2)
    finally:
        loop.set_task_factory(None)


async def in_a_task_group(work, _shard):
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(work())
        yield
        task.cancel()


async def in_a_bare_task(work, _shard):
    task = asyncio.create_task(work())
    yield
    task.cancel()


class FailsOnce:
    def __init__(self):
        self.calls = 0

    async def __call__(self):
        self.calls += 1
        await asyncio.sleep(1 if self.calls == 1 else 1000)
        raise ConnectionResetError


@pytest.mark.parametrize("generate", [in_a_task_group, in_a_bare_task])
async def test_a_generator_whose_work_fails_is_logged_and_restarted(generate, caplog):
    work = FailsOnce()
    run = functools.partial(generate, work)

    async with LocalCluster(shard_count=1) as cluster, generator_executor(cluster, run) as a:
        await cluster.until(lambda: "ConnectionResetError" in caplog.text)
        assert a.owned("0") is None  # its state is gone
        await cluster.until(lambda: work.calls == 2)
        assert a.owned("0") is not None


async def test_the_failure_of_a_bare_task_does_not_restart_a_shard_that_serves(caplog):
    work = FailsOnce()

    async def run(_shard):
        warm_up = asyncio.create_task(work())
        yield
        warm_up.cancel()

    async with LocalCluster(shard_count=1) as cluster, generator_executor(cluster, run) as a:
        await cluster.until(lambda: a.owned("0"))
        await cluster.advance(60)
        assert work.calls == 1
        assert "shard_task_failed shard=0" in caplog.text


@pytest.mark.heavy
@pytest.mark.parametrize(("finish_timeout_s", "wait_s"), [(None, 5), (12, 12), (300, 30)])
async def test_a_request_that_needs_a_failed_child_delays_the_restart_only_for_its_limit(
    finish_timeout_s, wait_s
):
    has_request, is_refused = asyncio.Event(), asyncio.Event()

    async def answer():
        await has_request.wait()
        has_request.clear()
        raise OSError

    async def generate(_shard):
        try:
            async with asyncio.TaskGroup() as tasks:
                worker = tasks.create_task(answer())
                yield
                worker.cancel()
        finally:
            is_refused.set()

    async with LocalCluster(shard_count=1) as cluster:
        executor = cluster.executor("a", finish_timeout_s=finish_timeout_s)
        executor.shard(generate)
        async with executor:
            await cluster.until(executor.running)
            began_at = cluster.now()
            with executor.owned("0").in_use():
                has_request.set()
                await is_refused.wait()
            assert cluster.now() - began_at == pytest.approx(wait_s, abs=0.5)
