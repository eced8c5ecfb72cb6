"""A stop waits for work that has time, and is not clean if it has cut work or a save.

`LocalCluster` is a real node on virtual time. Each test stops the shard "k" on the executor "a",
and looks at what its next start sees.
"""

import asyncio
import contextlib

import pytest

from shard_coordinator import Executor, Stored
from shard_coordinator.testing import LocalCluster

pytestmark = [pytest.mark.heavy, pytest.mark.usefixtures("virtual_time")]


class Account:
    """A change has two halves, so a whole one leaves the row at 2."""

    def __init__(self, cluster):
        self.cluster, self.row, self.starts = cluster, 0, []
        self.store = Stored(self._load, self._save)
        self.has_begun = asyncio.Event()

    async def _load(self, shard, _key):
        self.starts.append((self.row, shard.last_stop_was_clean))
        return [self.row]

    async def _save(self, _shard, _key, value):
        self.row = value[0]

    def executor(self, name="a", **options):
        options.setdefault("state", self.store)
        return Executor(self.cluster.endpoints, namespace="test", name=name, **options)

    async def change(self, value, seconds):
        value[0] += 1
        self.has_begun.set()
        await asyncio.sleep(seconds)
        value[0] += 1

    async def next_start(self, executor, stop="drain", request=None):
        """Return the row and `last_stop_was_clean` of the start that follows the stop."""
        cluster, operator = self.cluster, self.cluster.operator()
        async with executor:
            await cluster.declare("k")
            await cluster.until(lambda: executor.owned("k"))
            sending = request and asyncio.create_task(request(executor.owned("k")))
            await self.has_begun.wait()
            async with self.executor("b"):
                if stop == "exit":
                    await executor.leave()
                elif stop == "park":
                    await operator.cordon_executor("test", "a")
                    await operator.drain_shard("test", "k", reason="test")
                    await cluster.until(lambda: not executor.running(), within_s=400)
                    await operator.undrain_shard("test", "k")
                else:
                    await operator.drain_executor("test", "a", reason="test")
                await cluster.until(lambda: len(self.starts) > 1, within_s=400)
            if sending:
                await asyncio.gather(sending, return_exceptions=True)
        return self.starts[1]


@pytest.fixture
async def account():
    async with LocalCluster() as cluster:
        yield Account(cluster)


@pytest.mark.parametrize(
    ("stop", "seconds", "start"),
    [
        ("drain", 15, (2, True)),
        ("exit", 4, (2, True)),
        ("drain", 25, (1, False)),
        ("exit", 8, (1, False)),
    ],
)
async def test_a_tasks_use_is_awaited_for_20_s_and_5_s_of_an_exit(account, stop, seconds, start):
    executor = account.executor()

    @executor.task
    async def run(shard):
        async with account.store.use(shard) as stored:
            await account.change(stored.value, seconds)
        await asyncio.Future()

    assert await account.next_start(executor, stop) == start


@pytest.mark.parametrize(("first_s", "start"), [(0, (2, True)), (1.5, (1, False))])
async def test_a_job_gets_its_second_block_or_its_stop_is_not_clean(account, first_s, start):
    executor = account.executor()

    @executor.job(every=3600)
    async def settle(shard, state):
        with shard.in_use():
            state[0] += 1
            await asyncio.sleep(first_s)
        await account.store.held(shard).save()
        account.has_begun.set()
        await asyncio.sleep(3)
        with shard.in_use():
            state[0] += 1

    assert await account.next_start(executor, "park") == start


@pytest.mark.parametrize("begins_s", [0, 2])
async def test_a_requests_use_is_work_beside_a_task_that_stops_itself(account, begins_s):
    executor = account.executor()

    @executor.task(stops_itself=True)
    async def run(shard):
        await shard.wanted_elsewhere()
        await asyncio.sleep(3)

    async def request(shard):
        account.has_begun.set()
        await asyncio.sleep(begins_s)
        async with account.store.use(shard) as stored:
            await account.change(stored.value, 40)

    assert await account.next_start(executor, request=request) == (2, True)


async def test_an_exit_that_cuts_a_requests_use_is_not_clean(account):
    async def request(shard):
        async with account.store.use(shard) as stored:
            await account.change(stored.value, 40)

    assert await account.next_start(account.executor(), "exit", request) == (1, False)


async def test_a_request_that_is_refused_halfway_makes_the_stop_unclean(account):
    executor = account.executor()

    async def request(shard):
        with shard.in_use():
            with shard.in_use():
                executor.state(shard)[0] += 1
                account.has_begun.set()
                await asyncio.sleep(2)
            with shard.in_use():
                executor.state(shard)[0] += 1

    assert await account.next_start(executor, "park", request) == (1, False)


async def fail_to_save():
    try:
        await asyncio.Future()
    finally:
        raise OSError("the save has failed")


async def saves_too_slowly(shard):
    await shard.wanted_elsewhere()
    await asyncio.sleep(8)


async def saves_after_a_caught_cancellation(_shard):
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.Future()
    await asyncio.sleep(2)


async def fails_to_save_in_a_child(_shard):
    await asyncio.gather(asyncio.sleep(3600), fail_to_save())


async def is_refused_its_save(shard):
    try:
        await asyncio.Future()
    finally:
        with shard.in_use():
            pass


def is_refused_its_save_in_a_thread(shard):
    shard.wait_for_stop()
    with shard.in_use():
        pass


async def saves_in_time(shard):
    await shard.wanted_elsewhere()
    await asyncio.sleep(3)


async def is_refused_between_blocks(shard):
    while True:
        with shard.in_use():
            await asyncio.sleep(0.7)


@pytest.mark.parametrize(
    ("code", "is_clean"),
    [
        (saves_too_slowly, False),
        (saves_after_a_caught_cancellation, False),
        (fails_to_save_in_a_child, False),
        (is_refused_its_save, False),
        (is_refused_its_save_in_a_thread, False),
        (saves_in_time, True),
        (is_refused_between_blocks, True),
    ],
)
async def test_a_stop_is_clean_only_if_one_notice_has_ended_the_task(account, code, is_clean):
    executor = account.executor()
    executor.task(owns_tasks=True)(code)
    account.has_begun.set()
    assert await account.next_start(executor) == (0, is_clean)


@pytest.mark.parametrize("has_busy_task", [False, True])
async def test_a_failed_generator_saves_after_the_running_request(account, has_busy_task):
    failures, rows = [OSError("reset")], []

    async def listen():
        await account.has_begun.wait()
        if failures:
            raise failures.pop()

    async def open_account(_shard):
        value = [0]
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(listen())
                yield value
        finally:
            rows.append(value[0])

    executor = account.executor(state=open_account)
    if has_busy_task:
        executor.task(is_refused_between_blocks)
    async with executor:
        await account.cluster.declare("k")
        await executor.receive({"k": 3}, lambda k, s: account.change(executor.state(k), s))
        await account.cluster.advance(2)
        assert rows == [2]


@pytest.mark.parametrize(
    ("access", "is_awaited"), [("none", False), ("state()", True), ("global variable", True)]
)
async def test_a_failed_generator_waits_only_for_a_job_that_may_change_its_state(
    account, access, is_awaited
):
    failures, values, rows = [OSError("reset")], [], []

    async def listen():
        await account.has_begun.wait()
        if failures:
            raise failures.pop()

    async def open_account(_shard):
        values.append([0])
        try:
            async with asyncio.TaskGroup() as tasks:
                listener = tasks.create_task(listen())
                yield values[-1]
                listener.cancel()
        finally:
            rows.append(values[-1][0])

    async def settle(shard):
        value = {"none": [0], "global variable": values[0]}.get(access) or executor.state(shard)
        await account.change(value, 20)

    if access == "global variable":
        executor = account.executor(state=None)
        executor.shard(open_account)
    else:
        executor = account.executor(state=open_account)
    executor.job(every=3600)(settle)
    async with executor:
        await account.cluster.declare("k")
        await account.has_begun.wait()
        await account.cluster.advance(5)
        assert (executor.owned("k") is None) == is_awaited
        await account.cluster.advance(20)
        assert rows == [2 if is_awaited else 0]
