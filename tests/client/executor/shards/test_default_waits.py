"""Without `finish_timeout_s`, a generator's move waits for blocks, and its save always runs."""

import asyncio
import contextlib

import pytest

from shard_coordinator import Executor, LeaseLost, Misdirected, Stored
from shard_coordinator.testing import LocalCluster
from tests.client.executor.runs.run_kinds import (
    failed_stops,
    forever,
    interruptions,
    move_for_balance,
    new_executor,
    reported_work,
)
from tests.client.stored.counters import Store

EVENTS = ["balance", "drain", "exit"]


class Service:
    """One shard, whose generator runs `background` in a task group, and saves after that."""

    def __init__(self, cluster, background, has_callbacks):
        self.cluster, self.log, tasks = cluster, [], []

        async def start(shard):
            self.log.append("loaded")
            tasks.append(asyncio.create_task(background(shard)))

        async def stop(_shard):
            tasks[-1].cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await tasks[-1]
            self.log.append("saved")

        if has_callbacks:
            self.executor = cluster.executor("a", on_start=start, on_stop=stop)
            return
        self.executor = Executor(cluster.endpoints, namespace="test", name="a")

        @self.executor.shard
        async def run(shard):
            self.log.append("loaded")
            async with asyncio.TaskGroup() as tasks:
                task = tasks.create_task(background(shard))
                yield
                task.cancel()
            self.log.append("saved")

    async def request(self, duration_s):
        try:
            with self.executor.owned("0").in_use():
                await asyncio.sleep(duration_s)
                self.log.append("changed")
        except LeaseLost:
            self.log.append("interrupted")

    async def stop(self, event):
        """Return the seconds until the save."""
        began_at = self.cluster.now()
        await asyncio.sleep(0)
        if event == "balance":
            move_for_balance(self.executor)
        elif event == "drain":
            await self.cluster.operator().drain_executor("test", "a", reason="test")
        else:
            await self.executor.leave()
        while "saved" not in self.log:
            assert self.cluster.now() < began_at + 60
            await asyncio.sleep(0.01)
        return self.cluster.now() - began_at


@contextlib.asynccontextmanager
async def serving(background=forever, *, has_callbacks=False):
    async with LocalCluster(shard_count=1, policy={"balancer": {"mode": "off"}}) as cluster:
        service = Service(cluster, background, has_callbacks)
        async with service.executor:
            await cluster.until(service.executor.running)
            async with new_executor(cluster, "b", forever):
                yield service


@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("duration_s", [0.05, 4])
async def test_a_block_ends_before_the_save(event, duration_s):
    async with serving() as service:
        await asyncio.gather(service.request(duration_s), service.stop(event))
        assert service.log == ["loaded", "changed", "saved"]


@pytest.mark.parametrize("event", ["drain", "exit"])
async def test_an_endless_block_is_interrupted_in_time_for_a_save_before_a_kill(event):
    async with serving() as service:
        _, stop_s = await asyncio.gather(service.request(3600), service.stop(event))
        assert service.log == ["loaded", "interrupted", "saved"]
        assert 5 <= stop_s < 6


async def test_balancing_interrupts_no_block():
    async with serving() as service:
        request = asyncio.create_task(service.request(30))
        stop = asyncio.create_task(service.stop("balance"))
        await asyncio.sleep(20)
        assert reported_work(service.executor) == ["in_use()"]
        await asyncio.gather(request, stop)
        assert service.log == ["loaded", "changed", "saved"]


async def loop_of_blocks(shard, duration_s=0.05):
    while True:
        with shard.in_use():
            await asyncio.sleep(duration_s)


async def loop_that_catches_errors(shard):
    for _ in range(100_000):
        with contextlib.suppress(Exception), shard.in_use():
            await asyncio.sleep(0.05)
    raise AssertionError("it has blocked the event loop")


async def two_loops(shard):
    async with asyncio.TaskGroup() as tasks:
        for duration_s in (0.05, 0.07):
            tasks.create_task(loop_of_blocks(shard, duration_s))


async def endless_block(shard):
    await loop_of_blocks(shard, 3600)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("background", "event"),
    [
        *((one, event) for one in (loop_of_blocks, loop_that_catches_errors) for event in EVENTS),
        *((one, event) for one in (two_loops, endless_block) for event in ("drain", "exit")),
    ],
)
@pytest.mark.parametrize("has_callbacks", [False, True])
async def test_a_background_task_that_the_stop_refuses_or_interrupts_skips_no_save(
    background, event, has_callbacks
):
    async with serving(background, has_callbacks=has_callbacks) as service:
        assert await service.stop(event) < 6
        assert service.log == ["loaded", "saved"]
        assert await failed_stops(service.cluster) == []


async def test_a_background_tasks_own_error_still_ends_the_generator():
    async def fail(_shard):
        await asyncio.sleep(5)
        raise Misdirected("another shard")

    async with serving(fail) as service:
        await service.cluster.until(lambda: service.log == ["loaded", "loaded"])
        assert [cause for cause, _ in await failed_stops(service.cluster)] == ["crashed"]


@pytest.mark.parametrize("has_callbacks", [False, True])
async def test_a_shard_saves_and_restarts_if_the_move_that_ended_its_task_is_withdrawn(
    has_callbacks,
):
    async with serving(endless_block, has_callbacks=has_callbacks) as service:
        operator = service.cluster.operator()
        await operator.drain_executor("test", "a", reason="test")
        await asyncio.sleep(4)
        request = asyncio.create_task(service.request(4))  # it outlasts the task's block
        await asyncio.sleep(2)
        await operator.undrain_executor("test", "a")
        await request
        await asyncio.sleep(10)
        assert service.log == ["loaded", "changed", "saved", "loaded"]


@pytest.mark.parametrize("event", EVENTS)
async def test_a_poller_that_holds_its_stored_cursor_delays_no_move(event):
    store = Store()
    cursors = Stored(store.load, store.save)

    async def poll(shard):
        async with cursors.open(shard), cursors.use(shard, "cursor"):
            await forever()

    async with serving(poll) as service:
        await asyncio.sleep(3)
        assert await service.stop(event) < 1
        await asyncio.sleep(3)
        assert interruptions(service.cluster) == 0


@pytest.mark.parametrize(("blocks", "is_poller"), [(3, False), (4, True)])
async def test_a_tasks_use_of_a_store_around_many_blocks_moves_at_once(blocks, is_poller):
    store = Store()

    def create(name):
        executor, cursors = cluster.executor(name), Stored(store.load, store.save)

        @executor.task
        async def poll(shard):
            async with cursors.open(shard), cursors.use(shard, "cursor"):
                for _ in range(blocks):
                    await nested_block(shard)
                await forever()

        return executor

    async with LocalCluster(shard_count=1) as cluster, create("a") as first:
        await cluster.until(first.running)
        async with create("b") as second:
            await asyncio.sleep(3)
            began_at = cluster.now()
            await cluster.move("0", "b")
            await cluster.until(lambda: second.owned("0"))
            is_quick = cluster.now() < began_at + 1
            assert is_quick == second.owned("0").last_stop_was_clean == is_poller


@pytest.mark.parametrize(("begins_s", "is_admitted"), [(2.3, True), (2.7, False), (4.8, False)])
async def test_an_exit_admits_requests_for_half_of_its_wait(begins_s, is_admitted):
    async def late_request():
        await asyncio.sleep(begins_s)
        assert bool(service.executor.owned("0")) == is_admitted
        if is_admitted:
            await service.request(3600)

    async with serving() as service:
        *_, stop_s = await asyncio.gather(
            service.request(3600), late_request(), service.stop("exit")
        )
        assert stop_s < (7.5 if is_admitted else 5.5)


async def nested_block(shard):
    with shard.in_use():
        await asyncio.sleep(0.1)


@pytest.mark.parametrize("call", [nested_block, lambda shard: asyncio.gather(nested_block(shard))])
async def test_running_work_begins_blocks_for_the_whole_wait_of_an_exit(call):
    async def request(shard):
        with shard.in_use():
            await asyncio.sleep(4.5)
            await call(shard)

    async with serving() as service:
        task = asyncio.create_task(request(service.executor.owned("0")))
        await service.stop("exit")
        assert task.exception() is None
        assert service.log == ["loaded", "saved"]


async def test_a_request_can_wait_for_a_writer_task_for_the_whole_wait_of_an_exit():
    has_change, is_written = asyncio.Event(), asyncio.Event()

    async def write(shard):
        await has_change.wait()
        await nested_block(shard)
        is_written.set()

    async def request(shard):
        with shard.in_use():
            await asyncio.sleep(4.5)
            has_change.set()
            await is_written.wait()

    async with serving(write) as service:
        task = asyncio.create_task(request(service.executor.owned("0")))
        await service.stop("exit")
        assert (task.exception(), service.log) == (None, ["loaded", "saved"])


class Bank:
    """A generator that opens a store, whose transfers change a value in two steps."""

    def __init__(self, cluster, **options):
        self.rows = {}
        self.accounts = Stored(self._load, self._save)
        self.executor = Executor(cluster.endpoints, namespace="test", name="a", **options)
        self.executor.shard(self._run)

    async def _load(self, _shard, _key):
        return []

    async def _save(self, _shard, key, value):
        self.rows[key] = list(value)

    async def _run(self, shard):
        async with self.accounts.open(shard):
            yield

    async def transfer(self, shard, around_call=contextlib.nullcontext):
        async with self.accounts.use(shard) as account:
            account.value.append("debit")
            with around_call():
                await asyncio.sleep(7)
            account.value.append("credit")

    async def in_a_block(self, shard):
        with shard.in_use():
            await self.transfer(shard)

    async def in_a_child_of_a_block(self, shard):
        with shard.in_use():
            await asyncio.gather(self.transfer(shard))

    async def around_a_block(self, shard):
        await self.transfer(shard, shard.in_use)

    async def before_endless_work(self, shard):
        with shard.in_use():
            await self.transfer(shard)
            await forever()


async def stop_during(request, event, **options):
    """Return the request's result, and the row at the next owner's start."""
    async with LocalCluster(shard_count=1, policy={"balancer": {"mode": "off"}}) as cluster:
        bank = Bank(cluster, **options)
        async with bank.executor as a:
            await cluster.until(a.running)
            async with new_executor(cluster, "b", forever) as b:
                task = asyncio.create_task(request(bank, a.owned("0")))
                await asyncio.sleep(0.1)
                if event == "drain":
                    await cluster.operator().drain_executor("test", "a", reason="test")
                else:
                    await a.leave()
                await cluster.until(b.running)
                assert task.done()
                return task.exception(), bank.rows["0"]


@pytest.mark.heavy
@pytest.mark.parametrize("event", ["drain", "exit"])
@pytest.mark.parametrize(
    "form", [Bank.transfer, Bank.in_a_block, Bank.in_a_child_of_a_block, Bank.around_a_block]
)
async def test_the_default_limit_cuts_no_use_of_a_store(form, event):
    assert await stop_during(form, event) == (None, ["debit", "credit"])


async def test_a_block_that_outlasts_its_use_of_a_store_ends_before_the_next_owner_starts():
    error, row = await stop_during(Bank.before_endless_work, "drain")
    assert (type(error), row) == (LeaseLost, ["debit", "credit"])


@pytest.mark.parametrize(("options", "exit_s"), [({}, 8), ({"leave_timeout_s": 60}, 15)])
async def test_requests_that_hang_in_a_use_of_a_store_let_an_exit_save_before_a_kill(
    options, exit_s
):
    async def hang(shard):
        async with bank.accounts.use(shard) as account:
            account.value.append("debit")
            await forever()

    count = 16 if options else 40  # the second is more than can stop at once
    async with LocalCluster(shard_count=count) as cluster:
        bank = Bank(cluster, **options)
        async with bank.executor as a:
            await cluster.until(lambda: len(a.running()) == count)
            requests = [asyncio.create_task(hang(a.owned(str(key)))) for key in range(count)]
            await asyncio.sleep(0.1)
            began_at = cluster.now()
        await asyncio.gather(*requests, return_exceptions=True)
        assert (cluster.now() - began_at, len(bank.rows)) == (pytest.approx(exit_s, abs=0.5), count)


async def test_the_users_own_limit_also_applies_to_a_use_of_a_store():
    error, row = await stop_during(Bank.transfer, "drain", finish_timeout_s=5)
    assert (type(error), row) == (LeaseLost, ["debit"])


async def test_a_background_task_that_stays_in_a_use_of_a_store_does_not_delay_the_save():
    class Poller(Bank):
        async def _run(self, shard):
            async with self.accounts.open(shard), asyncio.TaskGroup() as tasks:
                tasks.create_task(self._poll(shard))
                yield

        async def _poll(self, shard):
            async with self.accounts.use(shard):
                while True:
                    with shard.in_use():
                        await asyncio.sleep(60)

    async with LocalCluster(shard_count=1) as cluster:
        async with Poller(cluster).executor as a:
            await cluster.until(a.running)
            await asyncio.sleep(3)
            began_at = cluster.now()
        assert cluster.now() < began_at + 6
