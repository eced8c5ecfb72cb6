"""`@executor.task` keeps a function running for each shard, and ends it cleanly at a stop."""

import asyncio
import contextlib
import functools
import itertools
import threading

import pytest

from shard_coordinator import Executor, FencedOut, LoadRecorder, Misdirected, Stored
from shard_coordinator.executor.shards.failures import RECOVERED_S, FailureLog, fence_epoch
from shard_coordinator.testing import LocalCluster, LoneShard
from shard_coordinator.wire.protocol import EpochRef
from tests.client.executor.runs.run_kinds import failed_stops


def task_executor(cluster, function, name="a", **options):
    executor = Executor(cluster.endpoints, namespace="test", name=name, **options)
    executor.task(function)
    return executor


async def forever(_shard=None):
    await asyncio.Event().wait()


def failing(executor):
    runner = executor._components.runner
    return runner.failures.report(runner.failures.clock())


async def test_a_task_ends_its_finally_before_the_next_owner_starts():
    log = []

    async def run(_shard):
        log.append("started")
        try:
            await forever()
        finally:
            await asyncio.sleep(20)
            log.append("saved")

    async with LocalCluster(shard_count=1) as cluster, task_executor(cluster, run):
        await cluster.until(lambda: log)
        async with task_executor(cluster, run, "b"):
            await cluster.move("0", to="b")
            assert log == ["started", "saved", "started"]
        assert await failed_stops(cluster) == []


async def raise_error(_shard):
    raise ConnectionResetError("hung up")


async def just_return(_shard):
    pass


async def await_a_cancelled_task(_shard):
    child = asyncio.create_task(forever())
    child.cancel()
    await child


async def exit_in_a_coroutine(_shard):
    raise SystemExit(3)


def exit_in_a_thread(_shard):
    raise SystemExit(3)


class UnprintableError(Exception):
    def __str__(self):
        return self.detail  # never set


class Abort(BaseException):
    pass


async def raise_unprintable(_shard):
    raise UnprintableError


async def raise_base_exception(_shard):
    raise Abort("too slow")


@pytest.mark.parametrize(
    ("end", "error"),
    [
        (raise_error, "ConnectionResetError: hung up"),
        (just_return, "RuntimeError: the task returned"),
        (await_a_cancelled_task, "RuntimeError: the task was cancelled"),
        (exit_in_a_coroutine, "RuntimeError: SystemExit"),
        (exit_in_a_thread, "RuntimeError: SystemExit"),
        (raise_unprintable, "UnprintableError: <exception str() failed>"),
        (raise_base_exception, "Abort: too slow"),
    ],
)
async def test_a_task_that_ends_is_logged_reported_and_restarted(end, error, caplog):
    async with LocalCluster(shard_count=1) as cluster, task_executor(cluster, end) as a:
        await cluster.until(lambda: "failures=3" in caplog.text)
        assert failing(a)["0"].error.startswith(error)
        assert error in caplog.text
    assert failing(a) == {}


async def test_restarts_back_off_until_a_run_lasts():
    """All shards fail, as with a shared database, so the leader moves none of them."""
    starts = []

    async def run(shard):
        if shard.key == "0":
            starts.append(cluster.now())
        if len(starts) == 10:
            await asyncio.sleep(RECOVERED_S + 10)
        raise OSError

    async with LocalCluster(shard_count=8) as cluster, task_executor(cluster, run) as a:
        await cluster.until(lambda: len(starts) == 10, within_s=300)
        delays = [after - before for before, after in itertools.pairwise(starts)]
        assert delays[0] <= 0.5
        assert 12.5 <= delays[-1] <= 25
        await cluster.advance(RECOVERED_S + 1)
        assert "0" not in failing(a)
        await cluster.until(lambda: len(starts) > 10)
        assert starts[10] - starts[9] <= RECOVERED_S + 10.5


async def test_a_finished_task_is_not_restarted_and_keeps_its_clean_up(caplog):
    log = []

    async def run(shard):
        shard.finish()
        await asyncio.sleep(3)  # the stop arrives meanwhile
        log.append("saved")

    async with LocalCluster() as cluster, task_executor(cluster, run):
        await cluster.declare("job")
        await cluster.advance(30)
        assert (log, cluster.owners()) == (["saved"], {})
    assert "shard_body_failed" not in caplog.text


async def job_loop(shard, log):
    try:
        while True:
            with contextlib.suppress(Exception), shard.in_use():
                log.append("job began")
                await asyncio.sleep(7)
                log.append("job ended")
    finally:
        await asyncio.sleep(3)
        log.append("saved")


async def job_loop_in_a_group(shard, log):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(job_loop(shard, log))
        tasks.create_task(forever())


async def job_loop_in_gather(shard, log):
    await asyncio.gather(job_loop(shard, log), forever())


@pytest.mark.heavy
@pytest.mark.parametrize("loop", [job_loop, job_loop_in_a_group, job_loop_in_gather])
@pytest.mark.parametrize("limit_s", [None, 1])
async def test_a_job_ends_first_within_its_limit_and_the_clean_up_is_not_cut(loop, limit_s):
    log = []

    async def run(shard):
        await loop(shard, log)

    async with (
        LocalCluster(shard_count=1) as cluster,
        task_executor(cluster, run, finish_timeout_s=limit_s),
    ):
        await cluster.until(lambda: log)
        async with task_executor(cluster, forever, "b"):
            await cluster.move("0", to="b")
            assert log == ["job began", *(["job ended"] if limit_s is None else []), "saved"]
            if limit_s is None:
                assert await failed_stops(cluster) == []


async def until_wanted(shard):
    await shard.wanted_elsewhere()


async def poll_wanted(shard):
    with shard.in_use():
        while not shard.is_wanted_elsewhere:  # noqa: ASYNC110
            await asyncio.sleep(0.1)


@pytest.mark.parametrize("wait", [until_wanted, poll_wanted])
async def test_a_task_that_saw_the_stop_coming_is_not_cancelled_while_it_saves(wait, caplog):
    log = []

    async def run(shard):
        await wait(shard)
        await asyncio.sleep(3)
        log.append("saved")

    async with LocalCluster(shard_count=1) as cluster, task_executor(cluster, run) as a:
        await cluster.until(a.running)
    assert log == ["saved"]
    assert "shard_body_failed" not in caplog.text


async def test_a_task_that_ends_while_its_executor_leaves_is_no_failure(caplog):
    is_leaving = asyncio.Event()

    async def run(_shard):
        await is_leaving.wait()
        raise ChildProcessError("got SIGTERM too")

    async with LocalCluster(shard_count=1) as cluster:
        async with task_executor(cluster, run) as a:
            await cluster.until(a.running)
            is_leaving.set()
        assert await failed_stops(cluster) == []
    assert "task_ended_during_exit shard='0'" in caplog.text
    assert "raise ChildProcessError" in caplog.text  # the traceback
    assert "shard_body_failed" not in caplog.text


async def test_an_error_in_the_clean_up_is_a_failed_stop():
    async def run(_shard):
        try:
            await forever()
        finally:
            raise OSError("disk full")

    async with LocalCluster(shard_count=1) as cluster:
        async with task_executor(cluster, run) as a:
            await cluster.until(a.running)
        assert await failed_stops(cluster) == [("error", "OSError: disk full")]


async def test_a_job_that_fails_while_a_move_waits_is_no_failed_stop(caplog):
    async def run(shard):
        with shard.in_use():
            await asyncio.sleep(3)
            raise ConnectionError

    async with LocalCluster(shard_count=1) as cluster, task_executor(cluster, run) as a:
        await cluster.until(a.running)
        async with task_executor(cluster, forever, "b"):
            await cluster.move("0", to="b")
        assert await failed_stops(cluster) == []
    assert "shard_body_failed" in caplog.text


async def test_a_lost_lease_cancels_all_tasks_although_stops_take_turns():
    working = set()

    async def run(shard):
        working.add(shard.key)
        try:
            await forever()
        finally:
            working.remove(shard.key)
            await asyncio.sleep(2)

    async with (
        LocalCluster(shard_count=8) as cluster,
        task_executor(cluster, run, max_concurrent_callbacks=1),
    ):
        await cluster.until(lambda: len(working) == 8)
        cluster.cut("a")
        await cluster.advance(10)
        assert not working
        cluster.heal("a")
        await cluster.until(lambda: len(working) == 8)


async def test_a_task_that_swallows_its_cancellation_is_cancelled_again(caplog):
    log = []

    async def run(_shard):
        with contextlib.suppress(asyncio.CancelledError):
            await forever()
        try:
            await forever()
        finally:
            log.append("ended")

    async with LocalCluster(shard_count=1) as cluster, task_executor(cluster, run) as a:
        await cluster.until(a.running)
        await cluster.operator().drain_shard("test", "0", reason="test")
        await cluster.until(lambda: log)
    assert "task_cancelled_again" in caplog.text


@pytest.mark.heavy
@pytest.mark.parametrize("offset_s", [0.1, 0.4, 0.7])
async def test_a_task_that_swallows_its_cancellation_ends_before_the_next_owner_starts(offset_s):
    log = []

    async def run(_shard):
        log.append("started")
        with contextlib.suppress(asyncio.CancelledError):
            if len(log) == 1:
                await forever()
        try:
            await forever()
        finally:
            log.append("ended")

    async with LocalCluster(shard_count=1) as cluster, task_executor(cluster, run):
        await cluster.until(lambda: log)
        async with task_executor(cluster, run, "b"):
            await cluster.advance(offset_s)
            await cluster.operator().drain_executor("test", "a", reason="test")
            await cluster.until(lambda: len(log) == 3)
            assert log == ["started", "ended", "started"]


async def test_a_swallowed_cancellation_is_raised_again_by_the_next_job():
    async def run(shard):
        while True:
            with contextlib.suppress(asyncio.CancelledError):
                await forever()
            with contextlib.suppress(Exception), shard.in_use():
                pass

    async with LocalCluster(shard_count=1) as cluster:
        async with task_executor(cluster, run) as a:
            await cluster.until(a.running)
        assert await failed_stops(cluster) == []


async def test_the_clean_up_can_change_stored_state_but_begin_no_job():
    saved = {}

    async def save(_shard, key, value):
        saved[key] = value

    cursors = Stored(lambda _shard, _key: 0, save)

    async def run(shard):
        async with cursors.open(shard):
            try:
                await forever()
            finally:
                with pytest.raises(Misdirected), shard.in_use():
                    pass
                async with cursors.use(shard) as cursor:
                    cursor.value = 7

    async with LocalCluster(shard_count=1) as cluster, task_executor(cluster, run):
        await cluster.advance(1)
    assert saved == {"0": 7}


async def test_a_stop_does_not_cut_the_save_of_a_task_that_has_just_failed():
    saved = {}

    async def save(_shard, key, value):
        if cluster.now() < recovers_at:
            raise OSError
        saved[key] = value

    cursors = Stored(lambda _shard, _key: 0, save)

    async def run(shard):
        async with cursors.open(shard), cursors.use(shard) as cursor:
            cursor.value = 7
            raise OSError

    async with LocalCluster(shard_count=1) as cluster:
        recovers_at = cluster.now() + 8
        async with task_executor(cluster, run):
            await cluster.advance(1)
    assert saved == {"0": 7}


async def test_no_task_outlives_an_executor_that_ran_out_of_time():
    live = set()

    async def run(shard):
        live.add(shard.key)
        try:
            with contextlib.suppress(asyncio.CancelledError):
                await forever()
            await forever()
        finally:
            live.remove(shard.key)

    async with LocalCluster(shard_count=6) as cluster:
        async with task_executor(cluster, run, max_concurrent_callbacks=1):
            await cluster.until(lambda: len(live) == 6)
        await cluster.advance(5)
        assert not live


async def test_a_plain_function_runs_in_a_thread_until_the_stop():
    log, has_started = [], threading.Event()

    def run(shard):
        assert not shard.wait_for_stop(0.001)
        has_started.set()
        log.append(shard.wait_for_stop())

    async with LocalCluster(shard_count=1) as cluster:
        async with task_executor(cluster, run):
            await cluster.until(has_started.is_set)
        assert log == [True]
        assert await failed_stops(cluster) == []


async def test_waiting_for_the_stop_on_the_event_loop_is_an_error():
    with pytest.raises(RuntimeError, match="would block the event loop"):
        LoneShard("k").wait_for_stop(1)


async def compute(_shard):
    sum(range(200_000))
    await forever()


def compute_in_a_thread(shard):
    sum(range(200_000))
    shard.wait_for_stop()


@pytest.mark.parametrize("run", [compute, compute_in_a_thread])
async def test_a_recorder_measures_the_task(run):
    class Recorder(LoadRecorder):
        def take(self, namespace):
            taken.update(super().take(namespace))
            return {}

    taken = {}
    async with (
        LocalCluster(shard_count=1) as cluster,
        task_executor(cluster, run, recorder=Recorder()),
    ):
        await cluster.until(lambda: taken.get("0", 0) > 0)


async def test_a_shard_that_is_given_up_stops_first_and_then_starts_elsewhere():
    log = []

    async def run(_shard):
        try:
            await forever()
        finally:
            await asyncio.sleep(5)
            log.append("stopped")

    async def run_next(_shard):
        log.append("next")
        await forever()

    async with LocalCluster(shard_count=1) as cluster, task_executor(cluster, run) as a:
        await cluster.until(a.running)
        async with task_executor(cluster, run_next, "b"):
            epoch = a.running()["0"]
            a._components.runner.give_up([EpochRef("0", epoch + 1), EpochRef("other", epoch)])
            await cluster.advance(10)
            assert log == []
            a._components.runner.give_up([EpochRef("0", epoch)])
            await cluster.until(lambda: "next" in log)
            assert log == ["stopped", "next"]


async def test_shards_whose_tasks_all_fail_on_one_executor_move_to_a_healthy_one():
    async with LocalCluster() as cluster, task_executor(cluster, forever) as a:
        await cluster.declare("good-1", "good-2", "good-3")
        async with task_executor(cluster, raise_error, "bad"):
            await cluster.place({"x": "bad"})
            await cluster.until(lambda: "x" in a.running(), within_s=120)


def test_a_report_lists_every_failing_shard_but_only_the_latest_errors():
    failures = FailureLog(itertools.count().__next__)
    for key in range(100):
        failures.record(LoneShard(key), OSError("x" * 1000), ran_s=1)
    report = failures.report(100)
    assert [len(series.error) for series in report.values()] == [0] * 36 + [256] * 64


def test_the_epoch_of_a_fence_is_found_in_groups_and_causes():
    error = OSError()
    error.__cause__ = ExceptionGroup("", [ValueError(), FencedOut("", epoch=1, highest=7)])
    assert (fence_epoch(error), fence_epoch(OSError())) == (7, 0)


def test_only_one_function_that_takes_a_shard_can_be_a_task():
    async def generator(_shard):
        yield

    executor = Executor("127.0.0.1:1", namespace="test", name="a")
    with pytest.raises(TypeError, match=r"executor\.shard"):
        executor.task(generator)
    with pytest.raises(TypeError, match="takes the shard"):
        executor.task(lambda: None)
    executor.task(forever)
    with pytest.raises(RuntimeError, match="cannot combine"):
        executor.task(forever)
    with pytest.raises(RuntimeError, match="cannot combine"):
        executor.shard(generator)


async def count(cursor):
    while True:
        cursor.value += 1
        await asyncio.sleep(0.3)


@pytest.mark.heavy
@pytest.mark.parametrize("kind", ["task", "shard"])
async def test_a_poller_that_holds_its_stored_cursor_is_balanced_and_saved(kind):
    saved, last = {}, {}

    async def load(_shard, key):
        assert saved.get(key, 0) == last.get(key, 0)
        return saved.get(key, 0)

    async def save(_shard, key, value):
        await asyncio.sleep(2)
        saved[key] = value

    cursors = Stored(load, save)

    async def task(shard):
        async with cursors.open(shard), cursors.use(shard) as cursor:
            try:
                await count(cursor)
            finally:
                last[shard.key] = cursor.value

    async def generator(shard):
        async with cursors.open(shard), cursors.use(shard) as cursor:
            worker = asyncio.create_task(count(cursor))
            yield
            worker.cancel()
            last[shard.key] = cursor.value

    def new_executor(name):
        executor = Executor(cluster.endpoints, namespace="test", name=name, finish_timeout_s=300)
        getattr(executor, kind)(task if kind == "task" else generator)
        return executor

    policy = {"balancer": {"mode": "on"}}
    async with LocalCluster(shard_count=4, policy=policy) as cluster:
        async with new_executor("a") as a:
            await cluster.advance(10)
            async with new_executor("b") as b:
                await cluster.until(lambda: len(b.running()) == 2, within_s=200)
                await cluster.operator().drain_executor("test", "a", reason="test")
                await cluster.until(lambda: not a.running(), within_s=10)
        assert len(saved) == 4
        assert saved == last
        assert await failed_stops(cluster) == []


async def with_gather(worker, other):
    await asyncio.gather(worker(), other())


async def with_create_task(worker, other):
    task = asyncio.create_task(worker())  # noqa: F841, RUF006
    await other()


@pytest.mark.parametrize("combine", [with_gather, with_create_task])
@pytest.mark.parametrize("recorder", [None, LoadRecorder])
async def test_the_tasks_that_a_run_leaves_behind_end_before_the_next_run(combine, recorder):
    log = []

    async def worker():
        log.append("began")
        try:
            await forever()
        finally:
            await asyncio.sleep(3)
            log.append("saved")

    async def fail_once():
        await asyncio.sleep(1)
        if log == ["began"]:
            raise OSError
        await forever()

    async with LocalCluster(shard_count=1) as cluster:
        run = functools.partial(combine, worker, fail_once)
        async with task_executor(cluster, lambda _shard: run(), recorder=recorder and recorder()):
            await cluster.until(lambda: log.count("began") == 2)
        assert log == ["began", "saved"] * 2


async def test_a_task_that_a_library_starts_for_all_shards_outlives_the_run():
    shared = []

    def connect():
        shared.append(asyncio.create_task(forever()))

    async def run(_shard):
        connect()
        await forever()

    async with LocalCluster(shard_count=1) as cluster, task_executor(cluster, run):
        await cluster.until(lambda: shared)
    assert shared[0].cancel()


async def test_a_restart_waits_for_the_job_and_the_clean_up():
    log = []
    run = functools.partial(job_loop, log=log)
    async with LocalCluster(shard_count=1) as cluster, task_executor(cluster, run) as a:
        await cluster.until(lambda: log)
        runner, epochs = a._components.runner, a.running()
        await cluster.advance(2)
        assert runner.lookups.work_ages(runner._clock()) == {"0": pytest.approx(2, abs=0.5)}
        runner.restart("0")
        runner.restart("unknown")
        await cluster.until(lambda: len(log) == 4, within_s=9)
        assert log == ["job began", "job ended", "saved", "job began"]
        assert a.running() == epochs
