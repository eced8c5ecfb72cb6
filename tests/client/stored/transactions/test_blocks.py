"""However a block of `transaction()` ends, its key has all of its changes or none."""

import asyncio
import pickle
import threading
import weakref
from dataclasses import dataclass, field

import pytest

from shard_coordinator import Contended, Misdirected, OutcomeUnknown, TimedOut, Unavailable
from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator.stored.request_keys import RequestKeys
from shard_coordinator.stored.transactions import mistakes
from tests.client.stored.counters import DeletingStore, opened


@pytest.fixture
def store(virtual_time):  # noqa: ARG001
    return DeletingStore()


@pytest.fixture
async def keys(store):
    async with opened(store) as keys:
        yield keys
        store.is_down = False
    assert not [text for text in keys.reports if "lost" in text]


async def add(keys, wait_s=0.0, error=None):
    """Return the count that the block has found."""
    async with keys.use() as stored, stored.transaction() as counter:
        found = counter["count"]
        await asyncio.sleep(wait_s)
        counter["count"] = found + 1
        if error is not None:
            raise error
    return found


async def count(keys):
    async with keys.use() as stored:
        return stored.value["count"]


async def test_blocks_run_one_at_a_time_in_order_and_share_writes(keys, store):
    async def add_and_check():
        found = await add(keys)
        assert store.values["k"]["count"] > found
        return found

    await count(keys)
    assert await asyncio.gather(*(add_and_check() for _ in range(100))) == list(range(100))
    assert len(store.writes) <= 3


async def test_a_block_that_raises_or_is_cancelled_changes_nothing(keys, store):
    with pytest.raises(KeyError):
        await add(keys, error=KeyError())
    running, waiting, last = (asyncio.create_task(add(keys, 1)) for _ in range(3))
    await asyncio.sleep(0.5)
    running.cancel()
    waiting.cancel()
    assert (await last, store.values, len(store.writes)) == (0, {"k": {"count": 1}}, 1)


async def test_other_code_is_not_held_back_and_sees_no_open_block(keys, store):
    async def buy():
        async with stored.transaction() as counter:
            counter["seat"] = stored.value["payer"] = "ann"
            async with keys.use() as again:
                assert again.value is counter
            await asyncio.sleep(5)

    async with keys.use() as stored:
        held, buying = stored.value, asyncio.create_task(buy())
        await asyncio.sleep(1)
        assert stored.value is held
        await keys.add(waits=True)
        assert (store.values["k"], buying.done()) == ({"count": 1}, False)
        await buying
        assert held == store.values["k"] == {"count": 1, "seat": "ann", "payer": "ann"}


async def test_a_block_does_not_overwrite_a_change_of_other_code(keys, store):
    block = asyncio.create_task(add(keys, 1))
    await asyncio.sleep(0.5)
    await keys.add(waits=True)
    with pytest.raises(Contended, match="the field 'count'"):
        await block
    assert (await add(keys), store.values["k"]) == (1, {"count": 2})


async def test_a_change_that_cannot_be_saved_is_dropped_without_those_of_others(keys, store):
    await keys.add()
    for replaces in (False, True):
        async with keys.use() as stored:
            with pytest.raises(ValueError, match="lock"):  # noqa: PT012
                async with stored.transaction() as counter:
                    counter |= {"count": 7, "lock": threading.Lock()}
                    stored.value = dict(counter) if replaces else counter
            assert stored.value == {"count": 1}
    await asyncio.sleep(2)
    assert store.values["k"] == {"count": 1}


async def test_a_block_that_only_reads_waits_for_what_it_has_seen_and_writes_nothing(keys, store):
    async def read():
        async with keys.use() as stored, stored.transaction() as counter:
            found = counter["count"]
        return found, store.values.get("k")

    assert (await read(), store.writes) == ((0, None), [])
    assert await asyncio.gather(add(keys), read()) == [0, (1, {"count": 1})]


async def test_a_late_save_is_in_doubt_and_whole_and_no_block_piles_up_behind_it(keys, store):
    async with keys.use() as stored:
        store.is_down = True
        with pytest.raises(OutcomeUnknown):
            await add(keys)
        await asyncio.sleep(1)
        with pytest.raises(Unavailable, match="did not begin"):
            async with stored.transaction() as counter:
                counter["count"] += 1
    store.is_down = False
    await asyncio.sleep(2)
    assert store.values["k"] == {"count": 1}


async def test_a_turn_that_does_not_come_fails_only_its_own_block(keys):
    slow, late = await asyncio.gather(add(keys, 11), add(keys), return_exceptions=True)
    assert (slow, type(late), await add(keys)) == (0, TimedOut, 1)


async def test_a_block_of_a_use_that_was_interrupted_changes_nothing(keys, store):
    async def add_late(stored):
        async with stored.transaction() as counter:
            counter["count"] += 1
            await asyncio.sleep(1)

    with pytest.raises(Misdirected):  # noqa: PT012
        async with keys.use() as stored:
            block = asyncio.create_task(add_late(stored))
            await asyncio.sleep(0.5)
            RequestKeys(stored, is_write=True).cancel_request()
            await asyncio.sleep(5)
    with pytest.raises(Misdirected):
        await block
    assert (await count(keys), store.values) == (0, {})


async def test_a_use_that_is_interrupted_after_a_commit_is_not_repeated(keys):
    with pytest.raises(OutcomeUnknown):  # noqa: PT012
        async with keys.use() as stored:
            async with stored.transaction() as counter:
                counter["count"] += 1
            RequestKeys(stored, is_write=True).cancel_request()
            await asyncio.sleep(5)
    assert await count(keys) == 1


async def test_a_nested_block_raises_and_a_new_task_gets_its_own_turn(keys):
    async with keys.use() as stored, stored.transaction() as counter:
        with pytest.raises(RuntimeError, match="already in a transaction"):
            await add(keys)
        async with keys.use("other") as other, other.transaction() as second:
            second["count"] = 5
        counter["count"] += 1
        task = asyncio.create_task(add(keys))
        await asyncio.sleep(1)
    assert await task == 1


@pytest.mark.parametrize("method", ["save", "reload"])
async def test_a_call_that_would_ignore_the_copy_raises(keys, method):
    async with keys.use() as stored, stored.transaction():
        with pytest.raises(RuntimeError, match="outside the block"):
            await getattr(stored, method)()


async def test_a_block_can_delete_its_key_and_fails_if_another_does(keys, store):
    await add(keys)
    async with keys.use() as stored, stored.transaction() as counter:
        counter["count"] += 1
        await stored.delete()
    assert store.values == {}
    async with keys.use() as ended:
        pass
    deletion = asyncio.create_task(delete(keys))
    with pytest.raises(Misdirected, match="deleted"):  # noqa: PT012
        async with ended.transaction() as counter:
            counter["count"] += 1
            await deletion
    assert store.values == {}


async def delete(keys):
    await asyncio.sleep(1)
    async with keys.use() as stored:
        await stored.delete()


async def test_a_block_works_after_its_use_has_ended_and_its_key_was_dropped(store):
    async with opened(store, idle_s=1) as keys:
        async with keys.use() as stored:
            pass
        await asyncio.sleep(5)
        assert keys.stored.memory()[0] == 0
        async with stored.transaction() as counter:
            await asyncio.sleep(5)
            counter["count"] += 1
        assert (store.values["k"], await count(keys)) == ({"count": 1}, 1)


@pytest.mark.parametrize(
    ("change", "is_logged"),
    [
        (lambda copy, _taken, _new: copy["list"].append(1), True),
        (lambda _copy, taken, _new: taken.append(1), False),
        (lambda _copy, _taken, new: new.append(1), False),  # it is part of the shared value
    ],
    ids=["copy", "taken", "new"],
)
async def test_a_later_change_of_the_copy_is_logged(keys, caplog, monkeypatch, change, is_logged):
    monkeypatch.setattr(mistakes, "_log_throttle", LogThrottle(0))
    async with keys.use() as stored:
        stored.value["list"] = [[]]
        async with stored.transaction() as copy:
            taken, copy["new"] = copy["list"].pop(), (new := [])
        change(copy, taken, new)
    assert ("transaction_copy_changed key='k'" in caplog.text) is is_logged


@pytest.mark.parametrize("is_put_back", [False, True])
async def test_a_change_of_the_copy_in_the_next_block_is_logged_if_it_is_lost(
    keys, caplog, monkeypatch, is_put_back
):
    monkeypatch.setattr(mistakes, "_log_throttle", LogThrottle(0))
    async with keys.use() as stored:
        stored.value["order"] = {"is_paid": False}
        async with stored.transaction() as copy:
            order = copy["order"]
        async with stored.transaction() as copy:
            order["is_paid"] = True
            if is_put_back:
                copy["order"] = order
        assert stored.value["order"] == {"is_paid": is_put_back}
    assert ("transaction_copy_changed" in caplog.text) is not is_put_back


async def test_a_long_use_lets_go_of_its_copy(keys):
    async with keys.use() as stored:
        stored.value["order"] = Order("A")
        async with stored.transaction() as copy:
            order = weakref.ref(copy["order"])
        del copy
        await asyncio.sleep(2)
        assert order() is None


async def test_threads_take_turns_with_tasks(used):
    def add_in_thread(error=None):
        with stored.transaction() as counter:
            assert stored.value is counter
            counter["count"] += 1
            if error is not None:
                with stored.transaction():
                    pass

    async def add_in_task():
        async with stored.transaction() as counter:
            found = counter["count"]
            await asyncio.sleep(0.001)
            counter["count"] = found + 1

    async with used(default={"count": 0}) as stored:
        with pytest.raises(RuntimeError, match="already in a transaction"):
            await asyncio.to_thread(add_in_thread, error=True)
        with pytest.raises(RuntimeError, match="use `async with`"):
            add_in_thread()
        threads = [asyncio.to_thread(add_in_thread) for _ in range(20)]
        await asyncio.gather(*threads, *(add_in_task() for _ in range(20)))
        assert used.sql("SELECT value FROM shard_state") == [('{"count":40}',)]


async def test_a_number_changes_through_stored_value_and_never_silently_by_its_name(used):
    async def deposit(amount):
        async with stored.transaction():
            balance = stored.value
            await asyncio.sleep(0)
            stored.value = balance + amount
            if stored.value < 0:
                raise KeyError

    async with used(default=0) as stored:
        await asyncio.gather(*map(deposit, [5, -9, 2]), return_exceptions=True)
        with pytest.raises(TypeError, match="read and assign"):
            async with stored.transaction() as balance:
                balance += 1  # noqa: PLW2901
        assert used.sql("SELECT value FROM shard_state") == [("7",)]
        block = asyncio.create_task(deposit(1))
        await asyncio.sleep(0)
        stored.value = 100
        with pytest.raises(Contended):
            await block
        assert stored.value == 100


@dataclass
class Order:
    seat: str


@dataclass
class Event:
    orders: list[Order] = field(default_factory=list)


async def test_a_refused_block_gives_a_record_its_unknown_fields_back(used):
    async with used(type=Event) as stored:
        await stored.save()
    used.sql("""UPDATE shard_state SET value = '{"orders":[{"seat":"A","note":1}]}'""")
    async with used(type=Event) as stored:
        async with stored.transaction() as event:  # the new record inherits the note
            event.orders = [Order("A")]
        with pytest.raises(ValueError, match="seat"):
            async with stored.transaction() as event:
                event.orders[:] = [Order(None)]
        async with stored.transaction() as event:
            event.orders[0].seat = "C"
    assert used.sql("SELECT value FROM shard_state") == [('{"orders":[{"seat":"C","note":1}]}',)]


async def test_a_runtime_error_of_encode_refuses_the_block_unless_it_passes(used):
    errors = []

    def encode(value):
        if value.get("bad") or (errors and errors.pop()):
            raise RuntimeError("cannot encrypt")
        return value

    async with used(encode=encode, decode=dict) as stored:
        stored.value["other"] = 1
        with pytest.raises(ValueError, match="cannot encrypt"):
            async with stored.transaction() as value:
                value["bad"] = True
        async with stored.transaction() as value:
            value["good"] = True
            errors.append("a thread has changed a dict")
    assert used.sql("SELECT value FROM shard_state") == [('{"other":1,"good":true}',)]


class Bare:
    pass


@pytest.mark.parametrize("is_in_thread", [False, True])
async def test_a_block_that_raises_leaves_an_object_without_attributes_so(used, is_in_thread):
    def fail(value):
        value["bare"].paid = True
        raise KeyError

    def fail_in_thread():
        with stored.transaction() as value:
            fail(value)

    options = {"encode": pickle.dumps, "decode": pickle.loads}
    async with used(default=lambda: {"bare": Bare()}, **options) as stored:
        with pytest.raises(KeyError):  # noqa: PT012
            if is_in_thread:
                await asyncio.to_thread(fail_in_thread)
            async with stored.transaction() as value:
                fail(value)
        assert vars(stored.value["bare"]) == {}


async def test_a_block_that_is_cancelled_during_its_save_keeps_its_changes(keys, store):
    await count(keys)
    store.is_down = True
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(add(keys), 0.5)
    store.is_down = False
    assert (await add(keys), store.values["k"]) == (1, {"count": 2})


async def test_unknown_fields_stay_with_their_records(used):
    async with used(type=Event) as stored:
        await stored.save()
    row = '{"orders":[{"seat":"A","note":1},{"seat":"B","note":2}],"hall":3}'
    used.sql(f"UPDATE shard_state SET value = '{row}'")  # noqa: S608
    async with used(type=Event) as stored:
        with pytest.raises(ValueError, match="seat"):
            async with stored.transaction() as event:
                event.orders[:] = [Order(None)]
        async with stored.transaction() as event:
            event.orders = [Order("C"), event.orders[1]]
            event.orders[1].seat = "D"
    saved = '{"orders":[{"seat":"C"},{"seat":"D","note":2}],"hall":3}'
    assert used.sql("SELECT value FROM shard_state") == [(saved,)]
