"""Threads and tasks that outlast a job's run must not overlap with the next run."""

import asyncio
import contextlib
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import accumulate
from types import SimpleNamespace

import anyio.to_thread
import pytest
from asgiref.sync import sync_to_async

from shard_coordinator.executor.jobs import leftovers
from tests.client.executor.jobs.site import DAY


async def test_a_thread_past_its_timeout_overlaps_with_no_retry_and_no_new_owner(site):
    released, calls = threading.Event(), []

    def report(_shard):
        calls.append(None)
        released.wait()

    for name in "ab":
        worker = site.worker(name, finish_timeout_s=1)
        worker.job(every=DAY, timeout_s=2)(report)
        await site.enter(worker)
    await site.declare(1)
    try:
        await site.cluster.advance(10)
        shard = await site.show("0")
        assert "its thread is still running" in shard.last_error.error
        await site.cluster.operator().drain_executor("test", shard.executor, reason="test")
        await site.cluster.advance(10)
        assert site.cluster.owners() == {"0": shard.executor}
    finally:
        released.set()
    (attempt,) = [t for t in asyncio.all_tasks() if t.get_name() == "job report of 0"]
    while not attempt.done():  # noqa: ASYNC110 - virtual time must not advance
        await asyncio.sleep(0)
    await site.cluster.advance(5)
    assert (len(calls), site.cluster.owners()["0"] == shard.executor) == (1, False)


class OwnPool(ThreadPoolExecutor):
    """Like a process pool, it must get the function unchanged."""


async def in_own_pool(function):
    pool = OwnPool()
    result = asyncio.get_running_loop().run_in_executor(pool, function)
    pool.shutdown(wait=False)
    await result


async def with_own_timeout(function):
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(asyncio.to_thread(function), 1)


async def beside_an_error(function):
    await asyncio.gather(asyncio.to_thread(function), asyncio.wait_for(asyncio.Future(), 1))


async def without_waiting(function):
    asyncio.get_running_loop().run_in_executor(None, function)
    await asyncio.Future()


async def as_django_does(function):
    await sync_to_async(function)()


async def wait_in_real_time(event):
    while not event.is_set():  # noqa: ASYNC110 - virtual time must not advance
        await asyncio.sleep(0)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("call", "timeout_s"),
    [
        (asyncio.to_thread, 2),
        (asyncio.to_thread, None),
        (anyio.to_thread.run_sync, 2),
        (as_django_does, 2),
        (without_waiting, 2),
        (in_own_pool, 2),
        (with_own_timeout, 2),
        (beside_an_error, None),
    ],
)
async def test_an_async_runs_thread_overlaps_with_no_later_run(site, call, timeout_s):
    began, released, runs = threading.Event(), threading.Event(), []

    def block():
        began.set()
        released.wait()

    async def report(_shard):
        runs.append(asyncio.current_task())
        if len(runs) == 1:
            await asyncio.gather(call(block), wait_in_real_time(began))

    for name in "ab":
        worker = site.worker(name, finish_timeout_s=1)
        worker.job(every=5, timeout_s=timeout_s)(report)
        await site.enter(worker)
    try:
        await site.declare(1)
        await site.cluster.advance(10)
        owner = site.cluster.owners()["0"]
        await site.cluster.operator().drain_executor("test", owner, reason="test")
        await site.cluster.advance(10)
        assert len(runs) == 1
    finally:
        released.set()
    await wait_in_real_time(SimpleNamespace(is_set=runs[0].done))
    await site.cluster.until(lambda: len(runs) > 1)


async def fail():
    raise OSError


async def in_gather(work):
    await asyncio.gather(work(), fail())


async def in_nested_gather(work):
    async with asyncio.TaskGroup() as group:
        group.create_task(in_gather(work))


async def in_wait(work):
    await asyncio.wait([asyncio.create_task(work())])


async def in_shield(work):
    await asyncio.shield(work())


async def in_clean_up(work):
    async def child():
        try:
            await asyncio.Future()
        finally:
            await work()

    await asyncio.gather(child(), asyncio.Future())


async def in_later_task(work):
    async def child():
        await asyncio.sleep(1)
        await in_gather(work)

    await in_gather(child)


@pytest.mark.parametrize(
    ("start", "error"),
    [
        (in_gather, "OSError"),
        (in_nested_gather, "OSError"),
        (in_later_task, "OSError"),
        (in_wait, "TimeoutError"),
        (in_shield, "TimeoutError"),
        (in_clean_up, "TimeoutError"),
    ],
)
async def test_a_failed_runs_tasks_overlap_with_no_retry_and_no_new_owner(
    site, caplog, start, error
):
    steps = []

    async def work():
        steps.append(1)
        await asyncio.sleep(8)
        steps.append(-1)

    async def report(_shard):
        await start(work)

    for name in "ab":
        worker = site.worker(name)
        worker.job(every=DAY, timeout_s=2)(report)
        await site.enter(worker)
    await site.declare(1)
    await site.cluster.until(lambda: len(steps) >= 3)
    await site.cluster.move("0", "b" if site.cluster.owners()["0"] == "a" else "a")
    assert set(re.findall(r"job_failed .* error='(\w+)", caplog.text)) == {error}
    await site.cluster.until(lambda: len(steps) >= 5)
    assert max(accumulate(steps)) == 1


async def test_a_failed_run_does_not_wait_for_another_shards_tasks(site):
    worker, failures = site.worker("a"), []

    @worker.job(every=DAY)
    async def report(shard):
        if shard.key == "0":
            await asyncio.gather(asyncio.sleep(15))
        else:
            failures.append(shard)
            raise OSError

    await site.enter(worker)
    await site.declare(2)
    await site.cluster.advance(10)
    assert len(failures) >= 3


async def test_failed_runs_search_many_tasks_less_often(site):
    site.fails = lambda *_: True
    await site.start("a", max_concurrent_jobs=1)
    async with asyncio.TaskGroup() as group:
        for _ in range(10_000):
            group.create_task(asyncio.sleep(5))
        await site.declare(50)
    assert 5 <= sum(map(len, site.begun.values())) <= 11


@pytest.mark.heavy
@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("kind", ["thread", "task"])
async def test_a_shared_clients_listener_does_not_end_the_job(
    site, monkeypatch, caplog, kind, fails
):
    monkeypatch.setattr(leftovers, "_WAIT_MAX_S", 3 if fails else DAY)
    worker, closed, listeners, runs = site.worker("a"), threading.Event(), [], []

    @worker.job(every=5)
    async def report(_shard, due):
        if not listeners:
            loop = asyncio.get_running_loop()
            listeners.append(
                loop.run_in_executor(None, closed.wait)
                if kind == "thread"
                else loop.create_task(asyncio.Event().wait())
            )
            if fails:
                raise OSError
        runs.append(due)

    await site.enter(worker)
    try:
        await site.declare(1)
        await site.cluster.advance(12)
        assert len(runs) >= 2
        assert not listeners[0].done()
        assert ("job_left_work_running" in caplog.text) == fails
    finally:
        closed.set()
        listeners[0].cancel()
