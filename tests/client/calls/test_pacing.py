"""Handlers that compute leave the event loop the turns that it needs to renew the lease."""

import asyncio

import pytest

from shard_coordinator import Method

KEYS = [str(number) for number in range(40)]
BUSY_S = 0.06


@pytest.mark.parametrize("waits_first", [False, True])
async def test_few_busy_handlers_run_in_a_row(fleet, monkeypatch, waits_first):
    executor, compute = fleet.executor("a"), Method[bool, None]("compute")
    loop, all_have_begun = asyncio.get_running_loop(), asyncio.Barrier(len(KEYS))
    in_a_row, lengths = [], []

    def end_turn():
        lengths.append(len(in_a_row))
        in_a_row.clear()

    @executor.serve(compute)
    async def on_compute(shard, is_busy):
        if waits_first:
            await all_have_begun.wait()
        if is_busy:
            in_a_row.append(shard.key)
            loop.call_soon(end_turn)

    await fleet.enter(executor)
    assert not (await fleet.router.ask_many(dict.fromkeys(KEYS, False), compute)).errors
    pacer = executor._components.runner.pacer
    clock = pacer._clock
    monkeypatch.setattr(pacer, "_clock", lambda: clock() + BUSY_S * (sum(lengths) + len(in_a_row)))
    assert not (await fleet.router.ask_many(dict.fromkeys(KEYS, True), compute)).errors
    assert sum(lengths) == len(KEYS)
    assert max(lengths) <= 4
