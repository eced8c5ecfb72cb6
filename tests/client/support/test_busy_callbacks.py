"""Starts, stops and jobs that hold the GIL or block the event loop do not cost the lease.

Each callback takes far less than the lease, but those that run together take longer. The node is a
separate process, since a node in this one would stall too and extend the lease.
"""

import asyncio
import ctypes
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from shard_coordinator import Executor, LeaseState, Operator
from shard_coordinator._support.user_code import pacing
from shard_coordinator.testing import LocalCluster
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.waiting import until

SHARDS = 16
POLICY = {"lease_ttl_s": 4, "heartbeat_interval_s": 0.5, "initial_hold_s": 0}
BUSY_S = 0.3


def hold_gil():
    """Like a large `json.dumps`, but equally long on a busy machine, and without using its CPU."""
    ctypes.PyDLL(None).usleep(int(BUSY_S * 1e6))


def make_many_calls():
    for number in range(2 * pacing._MANY_CALLS):
        abs(number)


def plain_generator(_shard):
    time.sleep(0.05)  # I/O comes first, so all callbacks have begun when one holds the GIL
    hold_gil()
    yield
    hold_gil()


def plain_callback(_shard):
    make_many_calls()
    time.sleep(0.3)
    hold_gil()


async def async_callback(_shard):
    await asyncio.sleep(0.05)
    hold_gil()


async def async_generator(shard):
    hold_gil()
    yield
    await async_callback(shard)


@pytest.fixture
async def node_url(tmp_path):
    async with Processes(tmp_path) as processes:
        nodes = Nodes(tmp_path, processes, size=1)
        try:
            await nodes.start_all()
            yield nodes.urls[0]
        finally:
            await nodes.close_connections()


def executor_with(code, endpoints, namespace, **options):
    if code.__name__.endswith("callback"):
        options |= {"on_start": code, "on_stop": code}
    executor = Executor(endpoints, namespace=namespace, name="a", **options)
    if code.__name__.endswith("generator"):
        executor.shard(code)
    return executor


@pytest.mark.long
@pytest.mark.parametrize("code", [plain_generator, plain_callback, async_generator, async_callback])
async def test_busy_starts_and_stops_keep_the_lease(node_url, code):
    states, name = [], code.__name__.replace("_", "-")
    async with Operator([node_url]) as operator:
        await operator.create_namespace(name, kind="fixed", shard_count=SHARDS, policy=POLICY)
        async with executor_with(code, [node_url], name, on_lease=states.append) as executor:
            await until(lambda: len(executor.running()) == SHARDS or LeaseState.LOST in states, 60)
            assert LeaseState.LOST not in states
        # The exit has stopped every shard. Only its end may have closed the lease.
        page = await operator.events(name, kinds=["executor_lost", "stop_failed"])
        assert page.events == []
        assert LeaseState.LOST not in states[:-1]


BUSY_WORKERS = 12  # for each shard


def do_job(shard):
    with shard.in_use():
        until_s = time.thread_time() + 0.02
        while time.thread_time() < until_s:
            sum(range(1000))


def busy_threads(shard):
    def work():
        while not shard.wait_for_stop(0.1):
            do_job(shard)

    with ThreadPoolExecutor(BUSY_WORKERS) as pool:
        for _ in range(BUSY_WORKERS):
            pool.submit(work)


async def busy_children(shard):
    async def work():
        while True:
            await asyncio.sleep(0.1)
            do_job(shard)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(BUSY_WORKERS):
            tasks.create_task(work())


@pytest.mark.long
@pytest.mark.parametrize("task", [busy_threads, busy_children])
async def test_hundreds_of_busy_jobs_keep_the_lease(node_url, task):
    states, policy = [], {"initial_hold_s": 0}
    async with Operator([node_url]) as operator:
        await operator.create_namespace("busy", kind="fixed", shard_count=SHARDS, policy=policy)
    executor = Executor([node_url], namespace="busy", name="a", on_lease=states.append)
    executor.task(task)
    async with executor:
        await until(executor.running, 60)
        await asyncio.sleep(20)
        assert LeaseState.LOST not in states


@pytest.mark.long
async def test_a_stuck_loop_loses_the_lease_and_names_the_shard_while_stuck(node_url, caplog):
    states = []
    executor = Executor([node_url], namespace="stuck", name="a", on_lease=states.append)

    async def blocking_call(shard):
        deadline = time.monotonic() + 30
        while (
            shard.may_act() or "loop_blocked" not in caplog.text
        ) and time.monotonic() < deadline:
            time.sleep(0.1)  # noqa: ASYNC251

    @executor.task
    async def run(shard):
        if shard.key == "1" and LeaseState.LOST not in states:
            await asyncio.create_task(blocking_call(shard))
        await asyncio.Event().wait()

    async with Operator([node_url]) as operator:
        await operator.create_namespace("stuck", kind="fixed", shard_count=3, policy=POLICY)
    async with executor:
        await until(lambda: LeaseState.LOST in states, 60)
        assert caplog.text.count("event_loop_blocked namespace=stuck shard='1'") == 1
        assert "in blocking_call" in caplog.text
        assert "blocked by shard '1'" in "".join(executor._components.runner.notices())


@pytest.mark.long
async def test_a_task_that_stops_does_not_wait_for_a_job_of_each_other_task(node_url):
    count, jobs, cleanups, is_busy = 100, [], [], asyncio.Event()
    executor = Executor([node_url], namespace="full", name="a")

    @executor.task
    async def run(shard):
        await is_busy.wait()
        try:
            while not cleanups:
                time.sleep(0.1)  # noqa: ASYNC251
                jobs.append(shard.key)
                await asyncio.sleep(0)
            await asyncio.Event().wait()
        finally:
            jobs_before = len(jobs)
            for _ in range(10):
                await asyncio.sleep(0)
            cleanups.append(len(jobs) - jobs_before)

    async with Operator([node_url]) as operator:
        await operator.create_namespace("full", policy={"initial_hold_s": 0})
        await operator.declare_shards("full", [str(number) for number in range(count)])
        async with executor:
            await until(lambda: len(executor.running()) == count, 60)
            is_busy.set()
            await until(lambda: jobs)
            await operator.retire_shard("full", jobs[0])
            await until(lambda: cleanups, 45)
    assert cleanups[0] < count / 2


async def test_saves_that_wait_for_io_all_run_at_once():
    barrier, passed = threading.Barrier(SHARDS), []

    def waiting_generator(shard):
        yield
        make_many_calls()
        barrier.wait(timeout=20)
        passed.append(shard.key)

    async with (
        LocalCluster(shard_count=SHARDS) as cluster,
        executor_with(waiting_generator, cluster.endpoints, "test") as executor,
    ):
        await cluster.until(lambda: len(executor.running()) == SHARDS)
    assert len(passed) == SHARDS


async def test_a_paused_thread_continues_if_the_loop_waits_for_it():
    """A handler blocks the loop on a lock that a save holds."""
    pacer, has_ended = pacing.Pacer(time.monotonic, lambda: True), threading.Event()

    def save():
        time.sleep(0.3)
        has_ended.set()

    async def block_the_loop(function):
        threading.Thread(target=function, daemon=True).start()
        return has_ended.wait(timeout=20)

    assert await pacer.call(save, block_the_loop)


async def test_a_callback_that_is_cancelled_while_paused_can_clean_up():
    now, log = [0.0], []
    pacer = pacing.Pacer(lambda: now[0], lambda: True)

    async def save():
        try:
            now[0] += 1.0  # blocks the loop
            await asyncio.sleep(0)
            log.append("resumed")
        finally:
            log.append("cleaned up")

    async def run():
        await pacer.steps(save())

    task = asyncio.create_task(run())
    for _ in range(3):
        await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert log == ["cleaned up"]


@pytest.mark.usefixtures("virtual_time")
async def test_after_a_stall_a_stop_does_not_wait_behind_the_steps_of_all_tasks():
    now, order = 0.0, []
    pacer = pacing.Pacer(lambda: now, lambda: False)

    async def step():
        await pacer.steps(asyncio.sleep(0))
        order.append("step")

    async def stop():
        await pacer.enter()
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        order.append("stop")

    await step()
    now = 1.0
    await asyncio.gather(*(step() for _ in range(1000)), stop())
    assert order.index("stop") < 200


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_a_forked_child_is_not_paused():
    now_s = 0.0

    def fork():
        nonlocal now_s
        if pid := os.fork():
            return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        now_s, sleep = 60.0, time.sleep  # the parent's next tick is long overdue
        time.sleep = lambda _seconds: os._exit(1)
        sleep(0.01)
        return os._exit(0)

    assert await pacing.Pacer(lambda: now_s, lambda: False).call(fork, asyncio.to_thread) == 0
