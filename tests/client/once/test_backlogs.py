"""Many due messages for keys that start slowly cost no more than those starts."""

import asyncio
from collections import Counter

import pytest

from shard_coordinator.executor.calls import counts, courier
from shard_coordinator.executor.calls.notices import NOTICE
from shard_coordinator.executor.calls.round_queue import RoundQueue
from shard_coordinator.stored import memory
from shard_coordinator.stored.database import message_queries
from tests.client.once.bank import send, work
from tests.waiting import until

KEY_COUNT = 40
CLAIMS_MAX = 8


@pytest.mark.parametrize("start_s", [0.5, 3], ids=["within a notice", "longer than a notice"])
async def test_each_key_starts_once_although_the_starts_are_behind(bank, monkeypatch, start_s):
    notices, starts, queued, timeouts, store = Counter(), Counter(), [], [], bank.store()
    begin = courier.Courier.begin

    def count_and_begin(self, call):
        if call.frame.method == NOTICE.name:
            notices[call.frame.key] += 1
            queued.append(len(notices) - len(starts))
        begin(self, call)

    async def start_slowly(shard):
        starts[shard.key] += 1
        await asyncio.sleep(start_s)
        async with store.open(shard), store.use(shard) as stored:
            yield stored

    monkeypatch.setattr(courier.Courier, "begin", count_and_begin)
    monkeypatch.setattr(counts.CallCounts, "count_reported", lambda *drop: timeouts.append(drop))
    for module in (courier, message_queries):
        monkeypatch.setattr(module, "CLAIMS_MAX", CLAIMS_MAX)
    options = {"store": store, "max_concurrent_callbacks": 1, "idle_timeout_s": 5}
    executor = bank.cluster.executor("a", state=start_slowly, **options)

    @executor.serve(work)
    async def handle(shard, request, state):
        return await bank.handle(shard, request, state.value, state)

    await bank.enter(executor)
    await bank.ask("ann", "", *(send(f"k{n}", "x", after=1) for n in range(KEY_COUNT)))
    await bank.delivered(within_s=start_s * KEY_COUNT + 20)
    assert bank.runs["x"] == KEY_COUNT
    assert set(starts.values()) == {1}
    assert notices.total() < 2 * KEY_COUNT
    assert max(queued) <= 2.5 * CLAIMS_MAX
    assert not timeouts


async def test_the_latest_of_many_due_keys_has_the_first_round():
    async def run(key, _limit_s, _on_slow):
        begun.append(key)
        return False

    begun, keys = [], [str(n) for n in range(200)]
    queue = RoundQueue(run, lambda _key: None)
    queue.add(keys, is_fresh=True)
    await until(lambda: queue.is_idle)
    assert begun == keys[::-1]


async def test_a_tick_of_the_store_visits_only_some_of_the_running_keys(bank, monkeypatch):
    await bank.add()
    await asyncio.gather(*(bank.ask(f"k{n}", "x") for n in range(KEY_COUNT)))
    visits = Counter()
    monkeypatch.setattr(memory, "_SEARCH_BYTES", 4 * memory._SEARCH_BYTES_PER_SKIP)
    monkeypatch.setattr(memory.Memory, "_is_unused", lambda *_: visits.update([bank.cluster.now()]))
    await bank.cluster.advance(1)
    assert max(visits.values()) == 4
