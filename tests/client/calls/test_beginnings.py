"""A handler begins at most once, and never after its call was refused."""

import asyncio

from shard_coordinator import Method, OutcomeUnknown, Overloaded, Stored
from shard_coordinator.executor.calls import limits
from shard_coordinator.link import in_process
from shard_coordinator.ownership.requests import Request
from tests.client.calls.fleet import Work, work


async def test_a_call_that_is_refused_while_it_waits_for_its_value_never_begins(fleet):
    begun, change = [], Method[float, None]("change")

    async def load(_shard, _key):
        return []

    async def save(*_):
        pass

    executor = fleet.executor("a", state=Stored(load, save=save))

    @executor.serve(change)
    async def on_change(_shard, sleep_s, state):
        begun.append(sleep_s)
        state.append(sleep_s)
        await asyncio.sleep(sleep_s)

    await fleet.enter(executor)
    await fleet.router.ask("x", change, 0.0)
    overlapping = [fleet.start("x", 1.0, change), fleet.start("x", 0.2, change)]
    await asyncio.sleep(0.21)  # new uses now pause for the second call's snapshot
    refused = await fleet.start("x", 0.1, change, timeout_s=0.05)
    await asyncio.gather(*overlapping)
    assert (type(refused), begun) == (Overloaded, [0.0, 1.0, 0.2])


async def test_a_call_at_a_silent_owner_is_not_repeated_after_the_failover(fleet, monkeypatch):
    await fleet.add("a"), await fleet.add("b")
    await fleet.cluster.place({"x": "a"})
    call = fleet.start("x", Work(1, 1), timeout_s=60)
    await fleet.cluster.until(lambda: fleet.begun)
    [link] = fleet.router._asker._links._open.values()
    ends, write = (link._wire.transport, link._wire.transport.other), in_process._End.write
    monkeypatch.setattr(in_process._End, "write", lambda end, data: end in ends or write(end, data))
    monkeypatch.setattr(ends[1], "close", lambda: None)
    monkeypatch.setattr(ends[1], "abort", lambda: None)
    fleet.cluster.cut("a")
    outcome = await call
    fleet.cluster.heal("a")
    monkeypatch.undo()
    assert (type(outcome), fleet.begun) == (OutcomeUnknown, {1: 1})


async def test_ended_calls_do_not_count_against_the_owners_bytes(fleet, monkeypatch):
    monkeypatch.setattr(limits, "_HELD_BYTES_MAX", 1000)
    await fleet.add("a")
    for number in range(30):
        pair = [fleet.start("x", Work(number, 0.1)) for _ in range(2)]
        assert await asyncio.gather(*pair) == ["a", "a"]


async def test_a_call_on_an_open_link_is_a_step_of_its_caller(fleet):
    """A router's first call marks its caller in any case, through the context of its search."""
    executor = await fleet.add("a")
    await fleet.router.ask("x", work, Work())
    with Request(executor.owned("x")) as request:
        await fleet.router.ask("x", work, Work())
        assert request.has_step
