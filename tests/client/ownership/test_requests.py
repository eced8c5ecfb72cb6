"""A request that has done something is never repeated, and one that has not is.

`LocalCluster` is a real node on virtual time. Each test sends one request for the key "k" through
each way into a handler.
"""

import asyncio
import contextlib

import pytest

from shard_coordinator import (
    Executor,
    LeaseLost,
    Method,
    Misdirected,
    OutcomeUnknown,
    Stored,
    Switchboard,
    TimedOut,
)
from shard_coordinator.ownership.work import refusal
from shard_coordinator.testing import LocalCluster

pytestmark = [pytest.mark.heavy, pytest.mark.usefixtures("virtual_time")]

PING = Method[int, int]("ping")
WAYS = ["own server", "serving", "call", "receive", "call_many"]
each_way = pytest.mark.parametrize("way", WAYS)


class Service:
    def __init__(self, cluster, router):
        self.cluster, self.router, self.rows, self.runs = cluster, router, {}, 0
        self.store = Stored(self._load, self._save, delete=self._delete)
        self.executor = Executor(
            cluster.endpoints, namespace="test", name="a", address="a", state=self.store
        )
        self.executor.serve(PING)(self._ping)
        self.board = Switchboard(self.executor, router)

    async def _ping(self, _shard, number):
        return number

    async def _load(self, _shard, key):
        return list(self.rows.get(key, []))

    async def _save(self, _shard, key, value):
        self.rows[key] = value

    async def _delete(self, _shard, key):
        self.rows.pop(key, None)

    async def send(self, way, handle):
        """Return "delivered" or "unknown"."""

        async def here(shard, _items=None):
            self.runs += 1
            await handle(shard)

        async def serve(_owner):
            if way == "serving":
                async with self.board.serving("k") as shard:
                    return await here(shard)
            if (shard := self.executor.owned("k")) is None:
                raise Misdirected("k")
            with shard.in_use():
                return await here(shard)

        def post(_address, batch):
            return self.executor.receive(batch, here)

        if way == "receive":
            result = await self.router.call_many({"k": 1}, post)
        elif way == "call_many":
            result = await self.board.call_many({"k": 1}, here, post)
        else:
            call = self.board.call("k", here, serve) if way == "call" else None
            try:
                await (call or self.router.call("k", serve))
            except OutcomeUnknown:
                return "unknown"
            return "delivered"
        assert not result.timed_out
        return "delivered" if result.delivered else "unknown"


@pytest.fixture
async def service():
    async with LocalCluster() as cluster, cluster.router() as router:
        service = Service(cluster, router)
        async with service.executor:
            yield service


async def in_a_block(_service, shard):
    with shard.in_use():
        pass


async def in_a_use(service, shard):
    async with service.store.use(shard) as stored:
        stored.value.append("tea")
        await stored.save()


async def on_the_state(service, shard):
    service.executor.state(shard)


async def on_the_held_value(service, shard):
    service.store.held(shard)


async def in_a_failed_block(_service, shard):
    with contextlib.suppress(OSError), shard.in_use():
        raise OSError


async def in_another_request(service, _shard):
    await service.router.call("k", lambda _: asyncio.sleep(0))


async def in_a_local_request(service, _shard):
    await service.board.call("k", lambda _: asyncio.sleep(0), None)


async def in_a_batch(service, _shard):
    await service.router.call_many({"k": 1}, lambda _, batch: asyncio.sleep(0, list(batch)))


async def in_a_call(service, _shard):
    await service.router.ask("k", PING, 1)


STEPS = [in_a_block, in_a_batch, in_a_call, on_the_state, on_the_held_value, in_a_failed_block]


@pytest.mark.parametrize(
    ("way", "step"),
    [(way, in_a_use) for way in WAYS]
    + [("receive", step) for step in (*STEPS, in_another_request, in_a_local_request)],
)
async def test_a_refusal_after_a_step_is_not_repeated(service, way, step):
    async def handle(shard):
        await step(service, shard)
        if service.runs == 1:
            service.cluster.block(12)  # the lease ends
        await in_a_block(service, shard)

    assert (await service.send(way, handle), service.runs) == ("unknown", 1)


@each_way
async def test_a_refusal_before_any_step_is_repeated(service, way):
    async def handle(shard):
        if service.runs == 1:
            service.cluster.block(12)
        await in_a_use(service, shard)

    if way == "call":  # whose own time is shorter than that pause
        service.board.call = lambda *args: Switchboard.call(service.board, *args, timeout_s=60)
    assert (await service.send(way, handle), service.runs) == ("delivered", 2)
    assert service.rows == {"k": ["tea"]}


@each_way
async def test_a_checkout_is_not_repeated_if_the_deleted_cart_refuses_the_next_item(service, way):
    async def handle(shard):
        async with service.store.use(shard) as cart:
            await cart.delete()
            cart.value.append("milk")

    assert (await service.send(way, handle), service.runs) == ("unknown", 1)


@pytest.mark.parametrize("way", [way for way in WAYS if way != "call"])
async def test_the_programs_own_rejection_is_repeated_even_after_a_step(service, way):
    async def handle(shard):
        await in_a_block(service, shard)
        if service.runs == 1:
            raise Misdirected("k")

    assert (await service.send(way, handle), service.runs) == ("delivered", 2)


@pytest.mark.parametrize("cause", ["second key", "is not owned", "is not the loaded"])
async def test_a_local_call_is_not_repeated_for_a_rejection_that_would_recur(service, cause):
    async def handle(shard):
        if cause == "is not owned":
            await service.board.owned("second key")
        elif cause == "is not the loaded":
            Stored(service._load, service._save).held(shard)
        raise Misdirected("second key")

    with pytest.raises(Misdirected, match=cause):
        await service.send("call", handle)
    assert service.runs == 1


async def test_a_local_call_that_rejects_its_ending_shard_is_repeated(service):
    async def handle(shard):
        if service.runs == 1:
            shard.finish()
            await service.cluster.until(lambda: not service.executor.owned("k"))
            raise Misdirected("k")

    assert (await service.send("call", handle), service.runs) == ("delivered", 2)


async def test_a_local_call_that_is_always_rejected_backs_off_and_times_out(service):
    async def handle(_shard):
        assert service.runs < 100
        raise refusal("the key is being deleted", is_temporary=True)

    with pytest.raises(TimedOut, match="rejected the request"):
        await service.send("call", handle)


@each_way
@pytest.mark.parametrize("blocks", [1, 4])
async def test_a_request_ends_its_blocks_although_its_shard_finishes(service, way, blocks):
    async def handle(shard):
        assert service.runs == 1
        shard.finish()
        for _ in range(blocks):
            await asyncio.sleep(0.5)
            await in_a_block(service, shard)
        await in_a_use(service, shard)

    assert (await service.send(way, handle), service.runs) == ("delivered", 1)


@pytest.mark.parametrize(
    ("way", "item_s", "count"), [("call", 0, 4), ("call", 0.6, 2), ("receive", 0.3, 10)]
)
async def test_a_loop_is_refused_between_its_blocks_unless_it_handles_a_batch(
    service, caplog, way, item_s, count
):
    items, outcome = [], "delivered" if count == 10 else "unknown"

    async def handle(shard):
        shard.finish()
        for item in range(10):
            with shard.in_use():
                await asyncio.sleep(item_s)
                items.append(item)

    assert (await service.send(way, handle), len(items)) == (outcome, count)
    assert ("work_interrupted_by_shard_stop" in caplog.text) is (outcome == "unknown")


@pytest.mark.parametrize("error", [ValueError("poison"), asyncio.CancelledError("poison")])
async def test_an_operator_sees_the_error_of_a_batchs_handler(service, error):
    async def handle(_shard):
        raise error

    assert await service.send("receive", handle) == "unknown"
    await service.cluster.advance(10)
    assert "poison" in repr(await service.cluster.operator().shard("test", "k"))


async def test_a_request_gets_no_late_block_of_another_shard(service):
    async def handle(_shard):
        other = await service.board.call("other", lambda shard: asyncio.sleep(0, shard), None)
        other.finish()
        with pytest.raises(Misdirected), other.in_use():
            pass

    assert await service.send("call", handle) == "delivered"


@contextlib.asynccontextmanager
async def task_that_sends(send):
    """Run `send(board)` in the task of the shard "feed", beside the shard "k"."""
    async with LocalCluster() as cluster, cluster.router() as router:
        executor = Executor(cluster.endpoints, namespace="test", name="a", address="a")

        @executor.task
        async def run(shard):
            if shard.key == "feed":
                await send(Switchboard(executor, router))
            await asyncio.Future()

        async with executor:
            await cluster.declare("k", "feed")
            yield cluster


@pytest.mark.parametrize("is_batch", [False, True])
async def test_a_senders_stop_does_not_cut_a_local_handler(is_batch):
    steps = []

    async def handle(_shard, _items=None):
        steps.append("reserved")
        await asyncio.sleep(3)
        steps.append("booked")

    def send(board):
        return (
            board.call_many({"k": 1}, handle, None) if is_batch else board.call("k", handle, None)
        )

    async with task_that_sends(send) as cluster:
        await cluster.until(lambda: steps)
        await cluster.operator().drain_shard("test", "feed", reason="test")
        await cluster.advance(5)
        assert steps == ["reserved", "booked"]


@pytest.mark.parametrize("sender", ["job", "request"])
async def test_a_stop_that_interrupts_a_sender_does_not_cut_its_local_batch(sender):
    steps = []

    async def handle(_shard, _items):
        steps.append("reserved")
        await asyncio.sleep(20)
        steps.append("booked")

    async def send(shard):
        if shard.key == "feed" and not steps:
            try:
                await board.call_many({"k": 1}, handle, None)
            except asyncio.CancelledError:
                steps.append("interrupted")
                raise

    async with LocalCluster() as cluster, cluster.router() as router:
        executor = Executor(cluster.endpoints, namespace="test", name="a", finish_timeout_s=1)
        board = Switchboard(executor, router)
        executor.job(every=5 if sender == "job" else 86_400)(send)
        async with executor:
            await cluster.declare("k", "feed")
            call = asyncio.create_task(board.call("feed", send, None)) if sender != "job" else None
            await cluster.until(lambda: steps)
            await cluster.operator().drain_shard("test", "feed", reason="test")
            await cluster.advance(25)
            assert steps == ["reserved", "interrupted", "booked"]
            assert call is None or call.done()


@pytest.mark.parametrize("way", ["call", "call_many", "call_many outside any shard"])
async def test_a_callers_own_timeout_ends_its_local_handler_first(way):
    steps = []

    async def handle(_shard, _items=None):
        try:
            await asyncio.sleep(100)
        finally:
            await asyncio.sleep(0.1)
            steps.append("handler ended")

    async def send(board):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(5):
                if way == "call":
                    await board.call("k", handle, None)
                else:
                    await board.call_many({"k": 1}, handle, None)
        steps.append("timed out")

    boards = asyncio.Queue()
    is_outside = way == "call_many outside any shard"
    async with task_that_sends(boards.put if is_outside else send) as cluster:
        if is_outside:
            await send(await boards.get())
        await cluster.advance(10)
        assert steps == ["handler ended", "timed out"]


@pytest.mark.parametrize("outcome", [7, OSError("returned"), KeyError("k"), SystemExit(1)])
async def test_a_task_gets_the_outcome_of_its_local_handler(outcome):
    seen, is_raised = [], isinstance(outcome, KeyError | SystemExit)

    async def handle(_shard):
        if is_raised:
            raise outcome
        return outcome

    async def send(board):
        try:
            seen.append((await board.call("k", handle, None), False))
        except (KeyError, SystemExit) as error:
            seen.append((error, True))

    async with task_that_sends(send) as cluster:
        await cluster.until(lambda: seen)
    assert seen == [(outcome, is_raised)]


async def test_a_use_that_its_closing_store_cuts_raises_lease_lost_like_any_block():
    async def load(_shard, _key):
        return []

    async def save(_shard, _key, _value):
        pass

    async def hold_store(shard):
        async with store.open(shard):
            yield

    async def change_slowly(shard):
        async with store.use(shard) as stored:
            stored.value.append("tea")
            await asyncio.sleep(600)

    store = Stored(load, save)
    async with LocalCluster() as cluster:
        executor, successor = cluster.executor("a"), cluster.executor("b")
        executor.shard(hold_store)
        successor.shard(hold_store)
        async with successor, executor:
            await cluster.place({"k": "a"})
            request = asyncio.create_task(change_slowly(executor.owned("k")))
            await cluster.advance(1)
            await cluster.operator().drain_executor("test", "a", reason="test")
            with pytest.raises(LeaseLost) as raised:
                await request
    assert isinstance(raised.value, OutcomeUnknown)
    assert not isinstance(raised.value, Misdirected)
