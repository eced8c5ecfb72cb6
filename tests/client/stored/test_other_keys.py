"""A request uses a key that belongs to another shard. Each `SqlStore` stands for a process."""

import asyncio
import contextlib
import itertools
import sqlite3
import time

import pytest

from shard_coordinator import FencedOut, Misdirected, OutcomeUnknown, SqlStore, shard_for
from shard_coordinator.stored.database.sql import SqlBackend
from shard_coordinator.stored.deadlines import TIMED_OUT
from shard_coordinator.stored.request_keys import RequestKeys
from shard_coordinator.stored.uses import KeyUse
from tests.client.handles import running_shard


class User:
    """The requests for one key."""

    def __init__(self, store, name, shard_count=256):
        self.store, self.name = store, name
        self.shard, state, _ = running_shard(epoch=1 + int(shard_for(name, 256)))
        state.key = shard_for(name, shard_count)

    @contextlib.asynccontextmanager
    async def use(self, key):
        async with self.store.borrow(self.shard, self.name) as own:
            with own.for_request(state := {}):
                async with self.store.use(state["shard"], key) as counter:
                    yield counter

    async def add(self, key, amount=1):
        async with self.use(key) as counter:
            await asyncio.sleep(0)
            counter.value += amount
            if key == self.name and amount:
                await counter.save()
            return counter.value


@pytest.fixture
async def user(tmp_path):
    async def start(name, store=None):
        store = store or SqlStore(tmp_path / "db", default=0, timeout_s=120, save_within_s=600)
        started = User(store, name)
        await stack.enter_async_context(store.open(started.shard, shard_count=256))
        return started

    async with contextlib.AsyncExitStack() as stack:
        yield start


@pytest.mark.parametrize("key", ["order-1001", "1001", "ann-bob", "dm:ann:bob", "anna"])
async def test_each_block_reads_the_key_and_saves_its_change(user, key):
    ann, bob = await user("ann"), await user("bob")
    assert [await ann.add(key), await bob.add(key, 0)] == [1, 1]
    assert [await bob.add(key), await ann.add(key, 0), await ann.add(key)] == [2, 2, 3]


async def test_concurrent_blocks_of_one_shard_never_conflict(user):
    async def add_often():
        return [await ann.add("order-1001") for _ in range(5)]

    ann = await user("ann")
    counts = await asyncio.gather(*(add_often() for _ in range(20)))
    assert sorted(count for some in counts for count in some) == list(range(1, 101))


async def test_a_conflict_fails_the_block_that_changes_the_key_and_not_one_that_reads(user):
    ann, bob = await user("ann"), await user("bob")
    async with ann.use("order") as earlier:
        await bob.add("order")
        assert (await ann.add("order", 0), earlier.value) == (1, 0)
    with pytest.raises(FencedOut):  # noqa: PT012
        async with ann.use("order") as counter:
            await bob.add("order")
            counter.value += 10
    assert await ann.add("order") == 3


@pytest.mark.parametrize("name", ["bob", shard_for("ann", 256)])
async def test_a_key_that_its_own_shard_has_written_can_only_be_read(user, name):
    ann, other = await user("ann"), await user(name)
    assert [await ann.add(name, 0), await other.add(name), await ann.add(name, 0)] == [0, 1, 1]
    with pytest.raises(Misdirected, match="another shard"):
        await ann.add(name)
    assert await other.add(name) == 2


async def test_a_key_that_its_own_shard_holds_in_this_process_can_only_be_read(user):
    ann = await user("ann")
    bob = await user("bob", ann.store)
    await bob.add("bob", 0)
    with pytest.raises(Misdirected, match="another shard"):
        await ann.add("bob")


async def test_a_child_key_is_saved_in_the_background(user):
    ann, bob = await user("ann"), await user("bob")
    assert [await ann.add("ann/cart"), await bob.add("ann/cart", 0)] == [1, 0]


async def test_an_account_is_not_taken_for_the_shard_with_its_number(user):
    payer = await user("1")
    with pytest.raises(Misdirected, match="another shard"):
        await payer.add(payer.shard.key)


async def delete(user, key):
    async with user.use(key) as counter:
        await counter.delete()


async def test_a_copy_from_before_a_deletion_does_not_undo_it(user):
    ann, bob = await user("ann"), await user("bob")
    assert [await bob.add("order"), await ann.add("order")] == [1, 2]
    await delete(bob, "order")
    assert [await bob.add("order"), await ann.add("order", 0)] == [1, 1]


async def test_a_block_from_before_a_deletion_does_not_replace_the_new_row(user):
    ann, bob = await user("ann"), await user("bob")
    await bob.add("order")
    with pytest.raises(FencedOut):  # noqa: PT012
        async with ann.use("order") as counter:
            await delete(bob, "order")
            await bob.add("order", 5)
            counter.value += 1
    assert await ann.add("order", 0) == 5


async def test_a_block_reads_the_key_while_another_block_has_it(user):
    ann, bob = await user("ann"), await user("bob")
    await ann.add("order")
    async with ann.use("order"):
        await bob.add("order")
        assert await ann.add("order", 0) == 2


async def add_in_block(counter, meanwhile=None):
    async with counter.transaction():
        found = counter.value
        await (meanwhile or asyncio.sleep(0))
        counter.value = found + 1
    return found + 1


async def test_each_transaction_reads_the_key_and_can_be_repeated_after_a_conflict(user):
    ann, bob = await user("ann"), await user("bob")
    async with ann.use("order") as counter:
        await bob.add("order")
        assert await add_in_block(counter) == 2
        with pytest.raises(FencedOut):
            await add_in_block(counter, bob.add("order", 10))
        assert await add_in_block(counter) == 13
    assert await bob.add("order", 0) == 13


async def test_a_transaction_does_not_hide_the_loss_of_an_earlier_change(user):
    ann, bob = await user("ann"), await user("bob")
    with pytest.raises(FencedOut):  # noqa: PT012
        async with ann.use("order") as counter:
            counter.value += 10
            await bob.add("order")
            await add_in_block(counter)
    assert await bob.add("order", 0) == 1


async def test_the_transactions_of_several_shards_count_once_or_are_told_to_repeat(user):
    async def add_once(who):
        while True:
            with contextlib.suppress(FencedOut):
                async with who.use("order") as counter:
                    return await add_in_block(counter)

    users = [await user(name) for name in ("ann", "bob")]
    counts = await asyncio.gather(*map(add_once, users * 15))
    assert sorted(counts) == list(range(1, 31))


async def test_a_key_that_can_only_be_read_has_no_transaction(user):
    ann, bob = await user("ann"), await user("bob")
    await bob.add("bob")
    async with ann.use("bob") as counter:
        with pytest.raises(Misdirected, match="another shard"):
            await add_in_block(counter)


def after_next_write(monkeypatch, action):
    """Call the action between the next statement's commit and the use of its result."""
    send = SqlBackend._send

    async def send_and_act(backend, writes):
        monkeypatch.setattr(SqlBackend, "_send", send)
        return await action(backend, writes, await send(backend, writes))

    monkeypatch.setattr(SqlBackend, "_send", send_and_act)


@contextlib.contextmanager
def raises_unknown():
    with pytest.raises((FencedOut, OutcomeUnknown)) as raised:
        yield
    assert raised.type is OutcomeUnknown


def lose_result(backend, writes, sent_at):
    backend._doubt(writes, sent_at)
    raise ConnectionError


async def test_a_block_does_not_trust_a_write_whose_result_is_late(user, monkeypatch):
    async def overtake(_backend, _writes, result):
        await bob.add("order")
        reads.append(asyncio.create_task(ann.add("order", 0)))
        for _ in range(20):
            await asyncio.sleep(0)
        return result

    ann, bob, reads = await user("ann"), await user("bob"), []
    after_next_write(monkeypatch, overtake)
    assert [await ann.add("order"), await reads[0]] == [1, 2]


@pytest.mark.parametrize("result", ["lost", "read late"])
async def test_a_write_that_another_has_replaced_is_not_called_discarded(user, monkeypatch, result):
    async def overtake(backend, writes, _result):
        await bob.add("order")
        if result == "lost":
            lose_result(backend, writes, began_at)
        return 1, await backend._read(list(writes.values()))  # as if it had written a batch in part

    ann, bob, began_at = await user("ann"), await user("bob"), time.monotonic()
    after_next_write(monkeypatch, overtake)
    with raises_unknown():
        await ann.add("order")
    assert await ann.add("order", 0) == 2


@pytest.mark.parametrize("is_deletion", [False, True])
async def test_the_retry_of_a_write_undoes_nothing_that_came_later(user, monkeypatch, is_deletion):
    async def overtake(backend, writes, _result):
        await (bob.add("order", 5) if is_deletion else delete(bob, "order"))
        lose_result(backend, writes, began_at)

    ann, bob, began_at = await user("ann"), await user("bob"), time.monotonic()
    await ann.add("order", int(is_deletion))
    after_next_write(monkeypatch, overtake)
    with raises_unknown():
        await (delete(ann, "order") if is_deletion else ann.add("order"))
    assert await bob.add("order", 0) == (5 if is_deletion else 0)


async def test_an_insert_that_arrives_after_its_retry_undoes_no_deletion(user, monkeypatch):
    async def delay(backend, writes):
        monkeypatch.setattr(SqlBackend, "_send", send)
        delayed.append((backend, list(writes.values()), expires_at := time.monotonic() + 1))
        backend._doubt(writes, time.monotonic(), until=expires_at)
        raise ConnectionError

    ann, bob, send, delayed = await user("ann"), await user("bob"), SqlBackend._send, []
    monkeypatch.setattr(SqlBackend, "_send", delay)
    assert await ann.add("order") == 1
    await delete(bob, "order")
    [(backend, writes, expires_at)] = delayed
    await backend._run(lambda table, _: table.write(writes, expires_at))
    assert await bob.add("order", 0) == 0


async def test_an_insert_is_retried_after_an_earlier_deletion(user, monkeypatch):
    async def fail(backend, writes, _result):
        lose_result(backend, writes, time.monotonic() + 3600)  # as if it had been sent much later

    ann = await user("ann")
    await ann.add("order")
    await delete(ann, "order")
    after_next_write(monkeypatch, fail)
    assert await ann.add("order") == 1


@pytest.mark.parametrize("key", ["order", "ann/cart"])
async def test_a_change_that_another_block_has_saved_is_not_called_discarded(user, tmp_path, key):
    ann = await user("ann")
    with raises_unknown():
        async with ann.use(key) as counter:
            counter.value += 1
            async with ann.use(key) as other:
                await other.save()
            with contextlib.closing(sqlite3.connect(tmp_path / "db")) as database, database:
                database.execute("UPDATE shard_state SET version = version + 1, epoch = 0")
            counter.value += 1
            await counter.save()
    assert await ann.add(key, 0) == 1


async def test_a_later_conflict_does_not_fail_a_request_whose_block_is_saved(user):
    ann, bob = await user("ann"), await user("bob")
    with (keys := RequestKeys(None, is_write=True)):
        await ann.add("order")
        with RequestKeys(None, is_write=True), pytest.raises(FencedOut):
            async with ann.use("order") as counter:
                counter.value += await bob.add("order")
        await keys.save(is_success=True)


def name_with_hash_of(key):
    names = (f"user{number}" for number in itertools.count())
    return next(one for one in names if shard_for(one, 256) == shard_for(key, 256))


async def test_an_assignment_after_a_conflict_raises_what_the_blocks_end_would(user):
    ann, bob = await user("ann"), await user("bob")
    await ann.add("order")
    with (keys := RequestKeys(None, is_write=True)):
        with pytest.raises(FencedOut):  # noqa: PT012
            async with ann.use("order") as counter:
                await bob.add("order")
                await ann.add("order", 0)
                counter.value += 1
        assert await ann.add("order") == 3
        await keys.save(is_success=True)


@pytest.mark.parametrize("is_write", [False, True])
async def test_a_slow_save_does_not_split_a_transfer_within_a_shard(
    tmp_path, monkeypatch, is_write
):
    async def hold(_backend, _writes, result):
        is_written.set()
        await may_confirm.wait()
        return result

    async def credit():
        async with store.use(state["shard"], payee) as account:
            account.value += 1

    store, payee = SqlStore(tmp_path / "db", default=0, timeout_s=120), name_with_hash_of("ann")
    ann, is_written, may_confirm = User(store, "ann"), asyncio.Event(), asyncio.Event()
    after_next_write(monkeypatch, hold)
    use = KeyUse(may_confirm=not is_write)
    async with (
        store.open(ann.shard, shard_count=256),
        store.borrow(ann.shard, "ann", use=use) as own,
    ):
        with own.for_request(state := {}), (keys := RequestKeys(own, is_write=is_write)):
            waiting = asyncio.create_task(credit())
            try:
                await is_written.wait()
                for waiter in next(iter(own._cache.saver._await_write.values())):
                    waiter.set_result(TIMED_OUT)
                if is_write:
                    await waiting
                    waiting = asyncio.ensure_future(keys.save(is_success=True))
                assert not (await asyncio.wait([waiting], timeout=0.05))[0]
            finally:
                may_confirm.set()
            await waiting


async def test_a_user_with_the_keys_hash_uses_it_like_all_others(user):
    ann = await user("ann")
    unlucky = await user(name_with_hash_of("order"), ann.store)
    assert [await one.add("order") for one in (ann, unlucky, ann, unlucky)] == [1, 2, 3, 4]


async def test_the_only_shard_trusts_its_memory_for_every_key(tmp_path):
    store = SqlStore(tmp_path / "db", default=0, timeout_s=120, save_within_s=600)
    ann = User(store, "ann", shard_count=1)
    async with store.open(ann.shard, shard_count=1):
        assert [await ann.add("order"), await ann.add("order")] == [1, 2]
        with contextlib.closing(sqlite3.connect(tmp_path / "db")) as database:
            assert database.execute("SELECT * FROM shard_state").fetchall() == []
