"""Many due messages for keys that start slowly cost no more than those starts."""

import asyncio

import pytest

from shard_coordinator.executor.calls import courier
from shard_coordinator.executor.calls.notices import NOTICE
from shard_coordinator.stored.database import message_queries
from tests.client.once.bank import send, work

KEY_COUNT = 120


@pytest.mark.long
async def test_each_key_gets_few_notices_although_the_starts_are_behind(bank, monkeypatch):
    notices, begin, store = [], courier.Courier.begin, bank.store()

    def count_and_begin(self, call):
        if call.frame.method == NOTICE.name:
            notices.append(call.frame.key)
        begin(self, call)

    async def start_slowly(shard):
        await asyncio.sleep(0.5)
        async with store.open(shard), store.use(shard) as stored:
            yield stored

    monkeypatch.setattr(courier.Courier, "begin", count_and_begin)
    for module in (courier, message_queries):
        monkeypatch.setattr(module, "CLAIMS_MAX", 10)
    options = {"state": start_slowly, "store": store, "max_concurrent_callbacks": 1}
    executor = bank.cluster.executor("a", **options)

    @executor.serve(work)
    async def handle(shard, request, state):
        return await bank.handle(shard, request, state.value, state)

    await bank.enter(executor)
    await bank.ask("ann", "", *(send(f"k{n}", "x", after=1) for n in range(KEY_COUNT)))
    await bank.delivered(within_s=0.5 * KEY_COUNT + 20)
    assert bank.runs["x"] == KEY_COUNT
    assert len(notices) < 5 * KEY_COUNT
