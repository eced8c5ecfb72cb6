"""Streams go on beside the handlers with `once`, and show only what those have committed."""

import asyncio
import types

import pytest

from shard_coordinator import Method, Stream
from tests.client.once.bank import RejectedError, on_all_databases, send, work

follow = Stream[int, str]("follow", resume=lambda seen, _: seen + 1)
poll = Method[int, str]("poll", read_only=True)


@on_all_databases
async def test_a_stream_neither_holds_up_a_change_nor_shows_one_that_is_undone(bank):
    async def on_follow(_shard, seen, stored):
        while True:
            for text in stored.value.log[seen:]:
                seen += 1
                yield text
            await asyncio.sleep(0.1)

    async def read():
        async for text in bank.router.stream("ann", follow, 0):
            items.append((text, text in (bank.saved("ann") or ())))  # noqa: PERF401 - endless

    executor, items = bank.executor(), []
    executor.serve(follow)(on_follow)
    await bank.enter(executor)
    bank.stack.callback(asyncio.create_task(read()).cancel)
    bank.errors["undone"] = RejectedError
    await bank.ask("ann", "first")
    with pytest.raises(RejectedError):
        await bank.ask("ann", "undone", sleep_s=1)
    await bank.ask("bob", "pay", send("ann", "credit"))
    await bank.cluster.until(lambda: len(items) >= 2)
    assert items == [("first", True), ("credit", True)]


@pytest.mark.parametrize("reader", ["stream", "long poll"])
@pytest.mark.parametrize("other_value", ["none", "unchanged", "changed"])
async def test_a_reader_that_the_handler_wakes_finds_its_change(bank, reader, other_value):
    store, counts = bank.store(), bank.store(table="counts")

    async def open_room(shard):
        async with store.open(shard), store.use(shard) as lines:
            room = types.SimpleNamespace(lines=lines, changed=asyncio.Event())
            if other_value == "none":
                yield room
                return
            async with counts.open(shard), counts.use(shard) as room.counts:
                yield room

    executor, waits = bank.cluster.executor("a", state=open_room, store=store), []

    @executor.serve(work)
    async def on_say(_shard, request, state):
        await asyncio.sleep(1)
        state.lines.value.log.append(request.text)
        if other_value == "changed":
            state.counts.value.log.append("one")
        state.changed.set()
        state.changed.clear()
        return []

    @executor.serve(poll)
    async def on_poll(_shard, seen, state):
        while seen >= len(state.lines.value.log):
            waits.append(seen)
            await state.changed.wait()
        return state.lines.value.log[seen]

    @executor.serve(follow)
    async def on_follow(shard, seen, state):
        yield await on_poll(shard, seen, state)

    async def read():
        if reader == "long poll":
            return [await bank.router.ask("room", poll, 0)]
        return [text async for text in bank.router.stream("room", follow, 0)]

    await bank.enter(executor)
    reading = asyncio.create_task(read())
    bank.stack.callback(reading.cancel)
    await bank.cluster.until(lambda: waits)
    await bank.ask("room", "hello")
    await bank.cluster.until(reading.done, within_s=5)
    assert reading.result() == ["hello"]
