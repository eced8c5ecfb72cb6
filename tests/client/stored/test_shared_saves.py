"""When callers share a `StoredValue`, `save` says "discarded" only if that is certain."""

import asyncio
import contextlib

import pytest

from shard_coordinator import Executor, FencedOut, OutcomeUnknown, Stored
from shard_coordinator.testing import LocalCluster


class Database:
    """A newer owner raises the fence after the first write."""

    def __init__(self):
        self.row, self.loses_second_reply = [], False

    async def load(self, _shard, _key):
        return list(self.row)

    async def save(self, shard, _key, value):
        await asyncio.sleep(0.1)
        if self.row and self.loses_second_reply:
            self.row, self.loses_second_reply = value, False
            raise ConnectionResetError
        if self.row:
            raise FencedOut("there is a newer owner", epoch=shard.epoch, highest=shard.epoch + 1)
        self.row = value


@pytest.fixture
def database():
    return Database()


@pytest.fixture(params=["state", "generator"])
async def shared(request, database):
    """Yield a shard, and a `StoredValue` that it holds for its whole run."""
    store, held = Stored(database.load, database.save, fenced=True), []

    async def hold(shard):
        async with store.open(shard), store.use(shard) as stored:
            held.append(stored)
            yield

    async with LocalCluster(shard_count=1) as cluster:
        state = store if request.param == "state" else None
        executor = Executor(cluster.endpoints, namespace="test", state=state)
        if state is None:
            executor.shard(hold)
        async with executor:
            await cluster.until(lambda: executor.owned("0"))
            shard = executor.owned("0")
            yield shard, held[0] if held else store.held(shard)


async def outcomes(*requests):
    return [type(one) for one in await asyncio.gather(*requests, return_exceptions=True)]


async def accept(shared, message, *, after_s=0.0, takes_s=0.0, has_block=True):
    shard, stored = shared
    await asyncio.sleep(after_s)
    with shard.in_use() if has_block else contextlib.nullcontext():
        stored.value.append(message)
        await asyncio.sleep(takes_s)
        stored.value.append("logged")
        await stored.save()


@pytest.mark.parametrize("has_block", [True, False])
async def test_a_change_that_another_save_has_stored_is_not_discarded(shared, database, has_block):
    slow = accept(shared, "slow", takes_s=0.5, has_block=has_block)
    assert await outcomes(slow, accept(shared, "quick")) == [OutcomeUnknown, type(None)]
    assert "slow" in database.row


async def test_a_write_whose_reply_is_lost_is_not_discarded(shared, database):
    database.loses_second_reply = True
    second = accept(shared, "second", after_s=0.05)
    assert await outcomes(accept(shared, "first"), second) == [type(None), OutcomeUnknown]
    assert "second" in database.row


async def test_a_request_that_begins_after_the_last_save_is_discarded(shared, database):
    second = accept(shared, "second", after_s=0.5)
    assert await outcomes(accept(shared, "first"), second) == [type(None), FencedOut]
    assert "second" not in database.row


@pytest.mark.heavy
@pytest.mark.parametrize("place", ["task", "thread"])
async def test_a_callers_second_change_is_discarded(shared, place):
    shard, stored = shared

    def save_twice():
        for message in ("first", "second"):
            stored.value.append(message)
            stored.save_blocking()

    async def request():
        with shard.in_use():
            if place == "thread":
                await asyncio.to_thread(save_twice)
            for message in ("first", "second"):
                await accept(shared, message)

    assert await outcomes(request()) == [FencedOut]
