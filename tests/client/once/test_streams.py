"""Streams go on beside the handlers with `once`, and show only what those have committed."""

import asyncio

import pytest

from shard_coordinator import Stream
from tests.client.once.bank import RejectedError, on_all_databases, send

follow = Stream[int, str]("follow", resume=lambda seen, _: seen + 1)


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
