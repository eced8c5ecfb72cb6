"""The limits on plain handlers exist only while calls use them."""

import asyncio

from shard_coordinator.executor.calls.threads import SHARD_THREADS_MAX, ThreadLimits


async def test_a_limit_ends_with_its_last_turn():
    limits = ThreadLimits()
    turns = [limits.turn(0, "key") for _ in range(SHARD_THREADS_MAX + 2)]
    *running, cancelled, last = [asyncio.create_task(turn.wait()) for turn in turns]
    await asyncio.gather(*running)
    cancelled.cancel()
    await asyncio.wait([cancelled])
    assert not last.done()
    turns[0].end()
    await last
    for turn in turns:
        turn.end()
    assert limits._limits == {}
