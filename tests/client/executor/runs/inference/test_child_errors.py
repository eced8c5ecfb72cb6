"""A child's unretrieved error is shown. It fails the run only if nothing else can run again."""

import asyncio
import contextlib
import gc

import pytest

from shard_coordinator import LoadRecorder
from shard_coordinator.testing import LocalCluster
from tests.client.executor.runs.run_kinds import forever, new_executor


async def ignore(_shard, _child, _queue):
    pass


async def await_a_future(_shard, _child, _queue):
    await asyncio.Future()


async def await_its_messages(_shard, _child, queue):
    await asyncio.gather(queue.get(), queue.get())


async def await_the_stop(shard, _child, _queue):
    await shard.wanted_elsewhere()


async def wait_in_a_job(shard, _child, queue):
    with shard.in_use():
        await queue.get()


async def end_other_work(_shard, _child, _queue):
    await asyncio.sleep(12)


async def sleep_until_the_stop(shard, _child, _queue):
    async with asyncio.timeout(3600):
        await shard.wanted_elsewhere()


async def poll(_shard, _child, _queue):
    await asyncio.sleep(3600)


async def do_jobs(shard, _child, _queue):
    while True:
        with shard.in_use():
            await asyncio.sleep(1)


async def work_in_callbacks(shard, _child, _queue):
    asyncio.get_running_loop().call_later(3600, lambda: shard.add_load(1))
    await forever()


async def await_soon(_shard, child, _queue, delay_s=3):
    await asyncio.sleep(delay_s)
    with contextlib.suppress(OSError):
        await child


async def await_late(shard, child, queue):
    await await_soon(shard, child, queue, 15)


async def gather_errors(_shard, child, _queue):
    await asyncio.gather(child, return_exceptions=True)


async def ask_in_a_callback(_shard, child, _queue):
    child.add_done_callback(lambda task: task.exception())


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("parent", "kind", "child_jobs", "expected"),
    [
        (ignore, "owner", 0, "restarted"),
        (await_a_future, "owner", 0, "restarted"),
        (await_its_messages, "owner", 0, "restarted"),
        (await_the_stop, "owner", 0, "restarted"),
        (wait_in_a_job, "owner", 0, "restarted"),
        (end_other_work, "owner", 0, "restarted"),
        (ignore, "task", 1, "restarted"),
        (ignore, "task", 0, "shown"),
        (poll, "task", 1, "shown"),
        (poll, "owner", 0, "shown"),
        (do_jobs, "owner", 0, "shown"),
        (sleep_until_the_stop, "owner", 0, "shown"),
        (work_in_callbacks, "owner", 0, "shown"),
        (await_late, "owner", 0, "logged"),
        (await_soon, "owner", 0, None),
        (gather_errors, "owner", 0, None),
        (ask_in_a_callback, "owner", 0, None),
    ],
)
async def test_an_unretrieved_error_of_a_child(parent, kind, child_jobs, expected, caplog):
    children = []

    async def read(shard, _queue):
        for _ in range(child_jobs):
            with shard.in_use():
                await asyncio.sleep(1)
        if len(children) == 1:
            raise ConnectionResetError("redis://:secret@cache")

    async def run(shard):
        queue = asyncio.Queue()
        children.append(asyncio.create_task(read(shard, queue)))
        await parent(shard, children[-1], queue)
        await forever()

    async with (
        LocalCluster(shard_count=1) as cluster,
        new_executor(cluster, "a", run, kind, recorder=LoadRecorder()) as a,
    ):
        await cluster.advance(30)
        shown = list(a._code.child_errors.values())
    children[0].exception()  # or asyncio would log it during another test
    assert len(children) == (2 if expected == "restarted" else 1)
    assert shown == (["0"] if expected == "shown" else [])
    assert caplog.text.count("shard_task_failed") == (expected is not None)


class Client:
    def __init__(self, shard):
        self.shard, self.messages = shard, asyncio.Queue()
        self.reader = asyncio.create_task(self.read())

    async def read(self):
        await asyncio.sleep(1)
        raise ConnectionResetError

    async def __aiter__(self):
        while True:
            yield await self.messages.get()


async def read_from_a_client(shard):
    async for _ in Client(shard):
        pass


async def read_from_a_closure(shard):
    async def read():
        await asyncio.sleep(1)
        raise ConnectionResetError(shard.key, messages.qsize())

    messages, _reader = asyncio.Queue(), asyncio.create_task(read())
    await messages.get()


@pytest.mark.parametrize("run", [read_from_a_client, read_from_a_closure])
async def test_a_dead_reader_fails_the_run_that_waits_for_its_messages(run, caplog):
    async with LocalCluster(shard_count=1) as cluster, new_executor(cluster, "a", run):
        await cluster.advance(7)
    gc.collect()  # or asyncio would log the error during another test
    assert "shard_body_failed" in caplog.text


async def test_a_child_that_keeps_failing_is_shown_once_until_its_run_ends(caplog):
    pings = []

    async def ping():
        raise ConnectionRefusedError

    async def run(_shard):
        while True:
            pings.append(asyncio.create_task(ping()))
            await asyncio.sleep(1)

    async with LocalCluster(shard_count=1) as cluster, new_executor(cluster, "a", run) as a:
        await cluster.advance(30)
        assert len(a._code.child_errors) == 1
        await cluster.operator().drain_shard("test", "0", reason="test")
        await cluster.advance(10)
        assert not a._code.child_errors
    assert all(ping.exception() for ping in pings)
    assert caplog.text.count("shard_task_failed") == 1
