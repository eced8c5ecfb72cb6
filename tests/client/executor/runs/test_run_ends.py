"""A run ends completely before its shard restarts or moves, and no task works past its lease."""

import asyncio
import contextlib
import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from asgiref.sync import sync_to_async

from shard_coordinator import LoadRecorder
from shard_coordinator.testing import LocalCluster
from tests.client.executor.runs.idioms import Shared, fail, listen_on_a_pooled_connection
from tests.client.executor.runs.run_kinds import forever, log_of_move, new_executor, saving


async def save_at_end(log):
    try:
        await forever()
    finally:
        await asyncio.sleep(2)
        log.append("saved")


def start_in_library(work, **options):
    return asyncio.create_task(work, **options)


# Async generators


async def jobs_of(log):
    async with saving(log):
        while True:
            yield


async def iterate(shard, log):
    async for _ in jobs_of(log):
        with contextlib.suppress(Exception), shard.in_use():
            await asyncio.sleep(0.3)


async def iterate_a_variable(_shard, log):
    jobs = jobs_of(log)
    async for _ in jobs:
        await asyncio.sleep(0.3)


async def iterate_through_another(_shard, log):
    async for _ in (job async for job in jobs_of(log)):
        await asyncio.sleep(0.3)


async def iterate_in_a_child(shard, log):
    await asyncio.gather(iterate_a_variable(shard, log), forever())


@pytest.mark.heavy
@pytest.mark.parametrize("kind", ["owner", "task", "generator", "callbacks"])
@pytest.mark.parametrize(
    "run", [iterate, iterate_a_variable, iterate_through_another, iterate_in_a_child]
)
async def test_a_generator_saves_before_the_next_owner_starts(run, kind):
    assert await log_of_move(run, kind, recorder=LoadRecorder()) == ["saved"]


@pytest.mark.heavy
@pytest.mark.parametrize(("kind", "expected"), [("owner", ["saved"]), ("task", [])])
async def test_only_an_owner_closes_a_generator_that_may_be_shared(kind, expected, caplog):
    kept = []

    async def run(_shard, log):
        kept.append(jobs_of(log))
        await anext(kept[0])
        await forever()

    assert await log_of_move(run, kind) == expected
    assert ("coroutine=jobs_of" in caplog.text) == (kind == "task")


@pytest.mark.parametrize("kind", ["owner", "task"])
async def test_a_generator_saves_before_a_failed_task_restarts(kind):
    log = []

    async def run(_shard):
        log.append("began")
        async for _ in jobs_of(log):
            raise OSError

    async with LocalCluster(shard_count=1) as cluster, new_executor(cluster, "a", run, kind):
        await cluster.until(lambda: len(log) >= 3)
    assert log[:3] == ["began", "saved", "began"]


async def test_a_generator_can_use_the_tasks_of_its_connection_while_it_saves():
    async def jobs(log):
        reader = start_in_library(forever())
        try:
            yield
        finally:
            await asyncio.sleep(1)
            log.append("disconnected" if reader.done() else "saved")

    async def run(_shard, log):
        async for _ in jobs(log):
            await forever()

    assert await log_of_move(run) == ["saved"]


# Children and threads


async def test_an_owner_ends_the_tasks_of_libraries_and_cuts_no_clean_up():
    async def serve(log):
        async with asyncio.TaskGroup() as tasks, saving(log, 1):
            tasks.create_task(save_at_end(log))
            await forever()

    async def run(_shard, log):
        started.append(start_in_library(serve(log)))
        await asyncio.wait(started)

    started = []
    assert await log_of_move(run) == ["saved", "saved"]
    assert started[0].cancelled()


async def test_an_owner_leaves_a_task_with_another_context_and_names_one_from_a_timer(caplog):
    async def run(_shard, log):
        def start_late():
            log.append(None)
            late.append(start_in_library(forever()))

        shared.append(start_in_library(forever(), context=contextvars.Context()))
        asyncio.get_running_loop().call_later(5, start_late)
        await forever()

    shared, late = [], []
    assert await log_of_move(run) == []
    assert shared[0].cancel()
    assert late[0].cancel()
    assert "task_starts_after_run namespace=test shard='0' coroutine=forever" in caplog.text


@pytest.mark.heavy
@pytest.mark.parametrize("period_s", [1, 100])
@pytest.mark.parametrize("form", ["task", "pool", "thread"])
async def test_a_forgotten_scheduler_is_named_for_as_long_as_it_works(form, period_s):
    is_stopped, loop = threading.Event(), asyncio.get_running_loop()

    def tick():
        if not is_stopped.is_set():
            loop.call_later(period_s, tick)
            _ = loop.create_task(asyncio.sleep(0)) if form == "task" else in_pool(None, int)

    def in_pool(*call):
        return loop.run_in_executor(*call)

    async def run(_shard):
        in_pool(None, int)  # the pool's new thread is shared
        (thread.start if form == "thread" else tick)()
        await forever()

    thread = threading.Thread(target=is_stopped.wait, args=[60], daemon=True)
    policy = {"lease_ttl_s": 60, "heartbeat_interval_s": 15}
    async with (
        LocalCluster(shard_count=1, policy=policy) as cluster,
        new_executor(cluster, "a", run) as a,
    ):
        await cluster.advance(3)
        await cluster.operator().drain_shard("test", "0", reason="test")
        await cluster.advance(period_s)
        for _ in range(30):
            await cluster.advance(7)
            assert "of shard '0'" in a._code.survivors.notice()
        is_stopped.set()
        if form == "thread":
            thread.join()
        await cluster.until(lambda: not a._code.survivors.notice(), within_s=210)


async def test_a_pooled_listener_that_serves_another_shard_is_not_named():
    async def run(shard):
        await asyncio.sleep(int(shard.key))  # so that "0" opens the connection
        while True:
            await listen_on_a_pooled_connection(shard.in_use, shared)

    with contextlib.closing(Shared()) as shared:
        async with LocalCluster(shard_count=2) as cluster, new_executor(cluster, "a", run) as a:
            await cluster.advance(5)
            await cluster.operator().drain_shard("test", "0", reason="test")
            await cluster.advance(20)
            shared.close()
            await cluster.advance(5)
            assert not a._code.survivors.notice()


class OwnPool(ThreadPoolExecutor):
    """The kit treats it like a pool of processes."""


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("kind", "pool_class"),
    [*((kind, None) for kind in ("owner", "task", "generator", "callbacks")), ("task", OwnPool)],
)
async def test_a_stop_waits_for_the_thread_call_that_it_has_cancelled(kind, pool_class):
    may_end, loop = threading.Event(), asyncio.get_running_loop()

    async def run(_shard, log):
        try:
            pool = pool_class and pool_class()
            await loop.run_in_executor(pool, lambda: log.append(may_end.wait(60)))
        finally:
            loop.call_later(1, may_end.set)

    assert await log_of_move(run, kind) == [True]


def in_pool(function):
    return asyncio.get_running_loop().run_in_executor(None, function)


async def cancel_at_end(function):
    call = in_pool(function)
    try:
        await forever()
    finally:
        call.cancel()


WAYS_TO_WAIT = {
    "cancelled at the end": cancel_at_end,
    "to_thread": asyncio.to_thread,
    "sync_to_async": lambda call: sync_to_async(call)(),
    "sync_to_async in any thread": lambda call: sync_to_async(call, thread_sensitive=False)(),
    "shielded task": lambda call: asyncio.shield(asyncio.to_thread(call)),
    "shielded future": lambda call: asyncio.shield(in_pool(call)),
    "wait": lambda call: asyncio.wait([in_pool(call)]),
}


@pytest.mark.heavy
@pytest.mark.parametrize("kind", ["task", "generator"])
@pytest.mark.parametrize("way", WAYS_TO_WAIT)
async def test_a_stop_waits_for_a_call_that_it_has_overtaken_and_names_it(way, kind, caplog):
    may_end = threading.Event()

    async def run(_shard, log):
        try:
            await WAYS_TO_WAIT[way](lambda: log.append(may_end.wait(60)))
        finally:
            log.append("saved")
            asyncio.get_running_loop().call_later(1, may_end.set)

    assert await log_of_move(run, kind) == ["saved", True]
    assert caplog.text.count("stop_overtakes_thread namespace=test shard='0'") == 1


async def test_a_call_that_ends_during_the_save_is_named(caplog):
    may_end = threading.Event()

    async def run(_shard, log):
        async with saving(log):
            try:
                await asyncio.to_thread(may_end.wait, 60)
            finally:
                asyncio.get_running_loop().call_later(1, may_end.set)

    assert await log_of_move(run, "task") == ["saved"]
    assert "stop_overtakes_thread namespace=test shard='0' function=Event.wait" in caplog.text


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("remedy", "kind"), [("block", "task"), ("block", "generator"), ("second wait", "task")]
)
async def test_a_save_can_follow_its_thread(remedy, kind, caplog):
    may_end = threading.Event()

    async def run(shard, log):
        asyncio.get_running_loop().call_later(4, may_end.set)
        with shard.in_use() if remedy == "block" else contextlib.nullcontext():
            call = in_pool(lambda: log.append(may_end.wait(60)))
            try:
                await asyncio.shield(call)
            finally:
                await call
        await forever()

    async def run_and_save(shard, log):
        try:
            await run(shard, log)
        finally:
            log.append("saved")

    assert await log_of_move(run_and_save, kind) == [True, "saved"]
    assert "stop_overtakes_thread" not in caplog.text


@pytest.mark.heavy
@pytest.mark.parametrize("kind", ["task", "generator"])
@pytest.mark.parametrize("use", ["only started", "watched in requests", "started under a shield"])
async def test_a_stop_does_not_wait_for_the_endless_call_of_a_library(use, kind, caplog):
    may_end, kept = threading.Event(), []

    async def request():
        kept.append(asyncio.current_task())
        reader = in_pool(lambda: may_end.wait(60))
        while use == "watched in requests":
            await asyncio.wait([reader], timeout=0.3)
        await forever()

    async def run(_shard, log):
        try:
            await (asyncio.shield(request()) if use == "started under a shield" else request())
        finally:
            log.append("ended")

    try:
        assert await log_of_move(run, kind, within_s=3) == ["ended"]
    finally:
        may_end.set()
        kept[0].cancel()
    assert "stop_overtakes_thread" not in caplog.text


async def test_a_stop_waits_for_the_thread_call_that_a_task_has_cancelled_when_asked():
    may_end = threading.Event()

    async def run(shard, log):
        child = asyncio.create_task(asyncio.to_thread(lambda: log.append(may_end.wait(60))))
        await shard.wanted_elsewhere()
        child.cancel()
        await asyncio.sleep(2)
        asyncio.get_running_loop().call_later(1, may_end.set)

    assert await log_of_move(run, "stops_itself") == [True]


@pytest.mark.heavy
@pytest.mark.parametrize("use", ["timed out before", "times out in the clean-up", "is shared"])
async def test_a_stop_waits_for_no_other_thread_call(use):
    may_end, shared = threading.Event(), []

    async def give_up():
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.to_thread(may_end.wait, 60), 0.5)

    async def run(_shard, log):
        if use == "timed out before":
            await give_up()
        elif use == "is shared":
            shared.append(start_in_library(asyncio.to_thread(may_end.wait, 60)))
        try:
            await forever()
        finally:
            if use == "times out in the clean-up":
                await give_up()
            log.append("ended")

    try:
        assert await log_of_move(run, "task", within_s=3) == ["ended"]
    finally:
        may_end.set()
        await asyncio.gather(*shared)


@pytest.mark.parametrize("kind", ["task", "generator", "callbacks", "sharer"])
async def test_a_survivor_is_named_unless_the_option_is_false(kind, caplog):
    shared = []

    async def run(_shard):
        shared.append(start_in_library(forever()))
        await forever()

    async with LocalCluster(shard_count=1) as cluster, new_executor(cluster, "a", run, kind) as a:
        await cluster.until(lambda: shared)
        await cluster.operator().drain_shard("test", "0", reason="test")
        await cluster.advance(5)
        assert ("shard='0' coroutine=forever" in caplog.text) == (kind != "sharer")
        assert ("forever of shard '0'" in a._code.survivors.notice()) == (kind != "sharer")
        assert shared[0].cancel()
        await cluster.advance(1)
        assert not a._code.survivors.notice()


async def test_the_library_tasks_that_an_owner_cancels_are_named_once_per_kind(caplog):
    async def run(_shard):
        await asyncio.wait([start_in_library(forever()), asyncio.create_task(save_at_end([]))])

    async with LocalCluster(shard_count=3) as cluster, new_executor(cluster, "a", run):
        await cluster.advance(1)
    [line] = [line for line in caplog.messages if line.startswith("library_task_cancelled")]
    assert "coroutine=forever" in line


async def time_out(call):
    await asyncio.wait_for(call, 3)


async def go_on_and_fail(call):
    await asyncio.wait([child := asyncio.create_task(call)], timeout=1)
    child.cancel()
    await fail(2)


async def fail_beside(call):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(fail(3))
        await call


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("use", "kind", "restart_s"),
    [
        (time_out, "task", 3),
        (time_out, "owner", 18),
        (go_on_and_fail, "owner", 16),
        (fail_beside, "owner", 303),
    ],
)
async def test_a_hung_thread_delays_a_restart_for_a_time_and_is_named(use, kind, restart_s, caplog):
    starts, has_begun, may_end = [], threading.Event(), threading.Event()

    def hang():
        has_begun.set()
        may_end.wait(60)

    async def call():
        result = asyncio.get_running_loop().run_in_executor(None, hang)
        has_begun.wait(60)
        await result

    async def run(_shard):
        starts.append(cluster.now())
        await (use(call()) if len(starts) == 1 else forever())

    async with LocalCluster(shard_count=1) as cluster, new_executor(cluster, "a", run, kind) as a:
        await cluster.advance(restart_s + 5)
        notice = "".join(a._components.runner.notices())
        may_end.set()
    assert starts[1] - starts[0] == pytest.approx(restart_s, abs=1)
    assert "hang of shard '0'" in notice
    assert "task_outlives_shard" in caplog.text


async def test_an_owners_old_timer_gets_no_job_beside_the_next_run():
    timers, done = [], set()

    async def run(shard):
        async def on_timer():
            with shard.in_use():
                done.add(number)

        number = len(timers)
        timers.append(asyncio.get_running_loop().call_later(5, asyncio.create_task, on_timer()))
        await (forever() if number else fail())

    async with LocalCluster(shard_count=1) as cluster, new_executor(cluster, "a", run):
        await cluster.advance(10)
    assert done == {1}


@pytest.mark.parametrize("kind", ["sharer", "task"])
async def test_a_restarted_task_can_listen_on_the_connection_that_it_had_opened(kind):
    results = []

    async def run(shard):
        results.append(await listen_on_a_pooled_connection(shard.in_use, shared))
        await (fail() if len(results) == 1 else forever())

    with contextlib.closing(Shared()) as shared:
        async with LocalCluster(shard_count=1) as cluster, new_executor(cluster, "a", run, kind):
            await cluster.advance(50)
    assert results == [["done"] * 8] * 2


async def test_a_surviving_worker_gets_no_job_beside_the_next_run():
    workers = []

    async def work(shard):
        while True:
            await asyncio.sleep(5)
            with shard.in_use():
                pass

    async def run(shard):
        workers.append(start_in_library(work(shard)))
        await (fail() if len(workers) == 1 else workers[-1])

    async with LocalCluster(shard_count=1) as cluster, new_executor(cluster, "a", run, "task"):
        await cluster.advance(12)
        assert [worker.cancelled() for worker in workers] == [True, False]


@pytest.mark.parametrize("kind", ["owner", "task"])
async def test_children_end_under_the_eager_task_factory(kind):
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    assert await log_of_move(iterate_in_a_child, kind) == ["saved"]


# Lost cancellations


async def lose_two(_shard, log):
    async with saving(log, 7):
        for _ in range(2):
            with contextlib.suppress(asyncio.CancelledError):
                await forever()
        await forever()


async def lose_in_a_group(shard, log):
    async with saving([], 2), asyncio.TaskGroup() as tasks:
        tasks.create_task(lose_two(shard, log))


async def lose_in_an_awaited_task(shard, log):
    await start_in_library(lose_two(shard, log))


async def lose_with_a_result(_shard, log):
    async def query():
        with contextlib.suppress(asyncio.CancelledError):
            await forever()

    async with saving(log, 7):
        await start_in_library(query())
        await forever()


@pytest.mark.parametrize(
    "run", [lose_two, lose_in_a_group, lose_in_an_awaited_task, lose_with_a_result]
)
async def test_a_lost_cancellation_is_repeated_and_the_save_is_not_cut(run):
    assert await log_of_move(run, within_s=12, recorder=LoadRecorder()) == ["saved"]


async def test_without_the_option_a_task_may_catch_its_cancellation_and_save_afterwards():
    async def run(_shard, log):
        async with saving(log, 25):
            with contextlib.suppress(asyncio.CancelledError):
                await forever()

    assert await log_of_move(run, "task", within_s=26) == ["saved"]


async def save_after_a_failed_group(_shard, log):
    async def fail_at_end():
        try:
            await forever()
        finally:
            raise OSError

    async with saving(log, 7):
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(fail_at_end())
        finally:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(0)  # the group repeats its cancellation


async def save_after_a_timeout(_shard, log):
    async with saving(log, 7):
        try:
            await forever()
        finally:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(forever(), 1)


async def save_after_uncancel(_shard, log):
    async with saving(log, 7):
        with contextlib.suppress(asyncio.CancelledError):
            await forever()
        asyncio.current_task().uncancel()


@pytest.mark.parametrize(
    "run", [save_after_a_failed_group, save_after_a_timeout, save_after_uncancel]
)
async def test_a_clean_up_is_not_taken_for_a_lost_cancellation(run):
    assert await log_of_move(run) == ["saved"]


@pytest.mark.heavy
@pytest.mark.parametrize("kind", ["owner", "task", "generator", "callbacks"])
async def test_a_lost_cancellation_is_repeated_before_a_lost_lease_ends(kind):
    async def run(_shard, log):
        async with saving(log, 0):
            with contextlib.suppress(asyncio.CancelledError):
                await forever()
            await forever()

    assert await log_of_move(run, kind, within_s=20, is_cut_off=True) == ["saved"]


async def test_children_end_with_the_lease_although_their_parent_is_still_saving():
    async def read(log):
        async with saving(log, 0):
            await forever()

    async def run(_shard, log):
        async with saving([], 4):
            await asyncio.wait([asyncio.create_task(read(log))])

    assert await log_of_move(run, "task", within_s=20, is_cut_off=True) == ["saved"]


async def test_without_the_option_a_fenced_save_may_outlast_the_lease():
    logs_by_epoch = {}

    async def run(shard, **_):
        async with saving(logs_by_epoch.setdefault(shard.epoch, []), 20):
            await forever()

    await log_of_move(run, "task", within_s=40, is_cut_off=True)
    assert logs_by_epoch[min(logs_by_epoch)] == ["saved"]


async def test_a_clean_up_that_hangs_without_a_lease_does_not_blame_the_release_timeout(caplog):
    async def run(_shard, log):
        async with saving(log, 0), saving([], 1000):
            await forever()

    await log_of_move(run, within_s=50, is_cut_off=True)
    assert "the executor's lease has ended" in caplog.text


async def test_a_clean_up_that_hangs_ends_before_the_next_owner_starts(caplog):
    async def run(_shard, log):
        async with saving(log, 0), saving([], 1000):
            await forever()

    assert await log_of_move(run, within_s=50) == ["saved"]
    assert "task_outlasted_lease" in caplog.text
    assert "raise handoff.release_timeout_s" in caplog.text
