"""An answered change is saved, and a read shows no change that may be lost."""

import asyncio
import copy

import pytest

from shard_coordinator import (
    CallFailed,
    FencedOut,
    Method,
    OutcomeUnknown,
    Overloaded,
    Stored,
    Unavailable,
)
from tests.client.calls.fleet import ClosedError

add = Method[int, list[int]]("add", raises=(ClosedError,))
read = Method[None, list[int]]("read", read_only=True)


class Database:
    """A write takes a second, and waits while `is_up` is clear."""

    def __init__(self):
        self.rows, self.commits, self.error, self.reads = {}, 0, None, 0
        self.read_s = 0.0
        self.is_up = asyncio.Event()
        self.is_up.set()

    async def load(self, _shard, key):
        return copy.copy(self.rows.get(key, []))

    async def save_many(self, changes):
        await asyncio.sleep(1)
        await self.is_up.wait()
        if self.error is not None:
            raise self.error
        self.commits += 1
        self.rows |= {change.key: copy.copy(change.value) for change in changes}

    def change(self, value, number):
        value.append(number)
        if number < 0:
            raise ClosedError("x")
        return value


async def serve(fleet, form, **limits):
    database = Database()
    store = Stored(database.load, save_many=database.save_many, **{"save_within_s": 5, **limits})

    async def open_store(shard):
        async with store.open(shard):
            yield

    async def hold_value(shard):
        async with store.open(shard), store.use(shard) as stored:
            yield stored.value

    states = {"use": open_store, "held": hold_value, "held in thread": hold_value}
    executor = fleet.executor("a", state=states.get(form, store))

    async def add_to_state(_shard, number, state):
        return database.change(state, number)

    def add_in_thread(_shard, number, state):
        return database.change(state, number)

    async def add_in_transaction(_shard, number, stored):
        async with stored.transaction() as value:
            value.append(number)
        return database.change(copy.copy(stored.value[:-1]), number)

    async def add_in_use(shard, number):
        async with store.use(shard) as stored:
            return database.change(stored.value, number)

    async def read_state(_shard, _request, state):
        database.reads += 1
        await asyncio.sleep(database.read_s)
        return state

    async def read_in_use(shard, _request):
        async with store.use(shard) as stored:
            return stored.value

    handlers = {"use": add_in_use, "transaction": add_in_transaction}
    executor.serve(add)(add_in_thread if "thread" in form else handlers.get(form, add_to_state))
    executor.serve(read)(read_in_use if form == "use" else read_state)
    await fleet.enter(executor)
    await fleet.cluster.place({"x": "a"})
    return database


@pytest.mark.parametrize(
    "form", ["state", "thread", "transaction", "use", "held", "held in thread"]
)
async def test_a_value_or_a_declared_error_is_sent_after_the_save(fleet, form):
    database = await serve(fleet, form)
    assert await fleet.router.ask("x", add, 1) == database.rows.get("x") == [1]
    assert type(await fleet.start("x", -1, add)) is ClosedError
    assert database.rows["x"] == [1, -1]


@pytest.mark.parametrize("form", ["state", "held"])
async def test_many_keys_and_many_calls_share_a_commit(fleet, form):
    database = await serve(fleet, form)
    keys = [f"k{number}" for number in range(50)]
    await fleet.router.ask_many(dict.fromkeys(keys, 0), add)
    database.commits = 0
    await asyncio.gather(*(fleet.router.ask_many(dict.fromkeys(keys, n), add) for n in (1, 2, 3)))
    assert all(sorted(database.rows[key]) == [0, 1, 2, 3] for key in keys)
    assert database.commits <= 3


@pytest.mark.parametrize("form", ["state", "held"])
async def test_an_answer_shows_no_change_that_was_made_during_its_save(fleet, form):
    database = await serve(fleet, form)
    first = fleet.start("x", 1, add)
    await fleet.cluster.advance(0.5)
    second = fleet.start("x", 2, add)
    assert await first == database.rows["x"] == [1]
    assert await second == [1, 2]


@pytest.mark.parametrize("form", ["state", "use"])
async def test_a_save_that_is_not_confirmed_is_unknown_and_then_refuses_calls(fleet, form):
    database = await serve(fleet, form)
    database.is_up.clear()
    assert type(await fleet.start("x", 1, add)) is OutcomeUnknown
    await fleet.cluster.advance(2)
    # A handler that loads its key itself has begun by then.
    assert type(await fleet.start("x", 2, add)) is (Unavailable if form == "state" else CallFailed)
    database.is_up.set()
    await fleet.cluster.advance(5)
    assert database.rows["x"] == [1]


@pytest.mark.parametrize("form", ["state", "held"])
async def test_a_change_that_the_fence_rejects_is_no_success(fleet, form):
    database = await serve(fleet, form, fenced=True)
    database.error = FencedOut("newer owner", epoch=1, highest=2)
    assert (type(await fleet.start("x", 1, add)), database.rows) == (OutcomeUnknown, {})
    database.error = None


@pytest.mark.parametrize("form", ["state", "held"])
async def test_a_value_that_cannot_be_saved_fails_its_call(fleet, form):
    database = await serve(fleet, form)
    database.change = lambda value, _number: value.append(lambda: None) or []
    error = await fleet.start("x", 1, add)
    assert (type(error), error.reason, database.rows) == (CallFailed, "not_saved", {})


@pytest.mark.parametrize("form", ["state", "use", "held"])
async def test_a_read_waits_only_for_a_change_that_another_call_waits_for(fleet, form):
    database = await serve(fleet, form)
    began_at = fleet.cluster.now()
    assert await fleet.router.ask("x", read, None) == []
    assert (fleet.cluster.now() - began_at < 0.5, database.commits) == (True, 0)
    for delay_s in (0, 0.5):  # before and after the write has begun
        writing = fleet.start("x", 1, add)
        await asyncio.sleep(delay_s)
        assert await fleet.router.ask("x", read, None) == database.rows["x"]
        await writing


@pytest.mark.parametrize("form", ["state", "held"])
async def test_a_read_that_has_begun_waits_for_the_change_that_it_shows(fleet, form):
    database = await serve(fleet, form)
    database.read_s = 0.5
    reading = fleet.start("x", None, read)
    await fleet.cluster.until(lambda: database.reads)
    writing = fleet.start("x", 1, add)
    assert (await reading, database.rows) == ([1], {"x": [1]})
    await writing


@pytest.mark.parametrize("form", ["state", "held"])
async def test_a_read_behind_a_write_that_hangs_does_not_begin(fleet, form):
    database = await serve(fleet, form)
    database.is_up.clear()
    writing = fleet.start("x", 1, add)
    await fleet.cluster.advance(2)
    assert type(await fleet.start("x", None, read, timeout_s=3)) is Overloaded
    database.is_up.set()
    await writing
    await fleet.cluster.settle()
    assert database.reads == 0


@pytest.mark.parametrize("option", ["respond_before_save", "show_unsaved"])
@pytest.mark.parametrize("form", ["state", "held"])
async def test_the_stores_options_end_the_waits(fleet, form, option):
    database = await serve(fleet, form, **{option: True})
    writing = fleet.start("x", 1, add)
    await fleet.cluster.advance(0.5)
    assert writing.done() is (option == "respond_before_save")
    assert (await fleet.router.ask("x", read, None), database.rows) == ([1], {})
    await writing


@pytest.mark.parametrize("form", ["state", "thread", "use", "held"])
async def test_the_first_change_of_a_run_waits_only_for_its_write(fleet, form):
    await serve(fleet, form)
    await fleet.router.ask("x", read, None)
    began_at = fleet.cluster.now()
    await fleet.router.ask("x", add, 1)
    assert fleet.cluster.now() - began_at == pytest.approx(1.0, abs=0.05)


async def test_the_first_change_after_a_reload_waits_only_for_its_write(fleet):
    database, reloaded = Database(), asyncio.Event()
    executor = fleet.executor("a", state=Stored(database.load, save_many=database.save_many))

    @executor.task
    async def reload(_shard, stored):
        database.rows["x"] = [1]
        await stored.reload()
        reloaded.set()
        await asyncio.Future()

    @executor.serve(add)
    async def on_add(_shard, number, state):
        return database.change(state, number)

    await fleet.enter(executor)
    await fleet.cluster.place({"x": "a"})
    await reloaded.wait()
    began_at = fleet.cluster.now()
    assert await fleet.router.ask("x", add, 2) == [1, 2]
    assert fleet.cluster.now() - began_at == pytest.approx(1.0, abs=0.05)


@pytest.mark.parametrize("form", ["state", "use", "held"])
async def test_a_later_call_cannot_spoil_the_snapshot_of_an_earlier_one(fleet, form):
    database = await serve(fleet, form)
    await fleet.router.ask_many(dict.fromkeys("xy"), read)
    database.change = lambda value, number: value.append(number or (lambda: None)) or []
    results = await asyncio.gather(
        *(fleet.start(*one, add) for one in [("y", 1), ("x", 1), ("x", 0)])
    )
    assert (results[:2], type(results[2])) == ([[], []], CallFailed)
    assert database.rows == {"x": [1], "y": [1]}


@pytest.mark.parametrize("form", ["state", "held"])
async def test_a_read_does_not_begin_before_the_save_of_a_write_in_its_batch(fleet, form):
    database = await serve(fleet, form)
    await fleet.router.ask_many(dict.fromkeys("xy", 0), add)
    calls = [fleet.start("y", 1, add), fleet.start("x", 1, add), fleet.start("x", None, read)]
    await fleet.cluster.advance(0.5)
    assert database.reads == 0
    assert await asyncio.gather(*calls) == [[0, 1]] * 3


async def test_calls_that_change_nothing_reach_no_limit_during_another_keys_save(fleet):
    database = await serve(fleet, "state")
    await fleet.router.ask_many(dict.fromkeys("xy"), read)
    database.change = lambda value, number: (number and value.append(number)) or []
    calls = [fleet.start("y", 1, add), *(fleet.start("x", 0, add) for _ in range(1100))]
    assert all(result == [] for result in await asyncio.gather(*calls))
