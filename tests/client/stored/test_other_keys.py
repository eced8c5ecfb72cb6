"""A request uses a key that belongs to another shard. Each `SqlStore` stands for a process."""

import asyncio
import contextlib

import pytest

from shard_coordinator import FencedOut, Misdirected, SqlStore, shard_for
from tests.client.handles import running_shard


class User:
    """The requests for one key."""

    def __init__(self, store, name):
        self.store, self.name = store, name
        self.shard, state, _ = running_shard(epoch=1 + int(shard_for(name, 256)))
        state.key = shard_for(name, 256)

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
