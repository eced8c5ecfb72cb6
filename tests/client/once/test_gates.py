"""A handler with `once` has its key to itself."""

import asyncio

import pytest

from shard_coordinator import CallFailed, Method
from tests.client.once.bank import Work, plain, read, send, work

via = Method[list[str], list[str]]("via", once=True)
plain_via = Method[list[str], list[str]]("plain_via")


async def in_turn(bank, *starts):
    calls = []
    for start in starts:
        calls.append(start())
        await bank.cluster.advance(0.1)
    return await asyncio.gather(*calls, return_exceptions=True)


async def test_it_waits_for_running_writers_and_later_ones_wait_for_it(bank):
    await bank.add()
    await bank.ask("ann")
    answers = await in_turn(
        bank,
        lambda: bank.ask("ann", "1", sleep_s=2, method=plain),
        lambda: bank.ask("ann", "2", sleep_s=1, method=plain),
        lambda: bank.ask("ann", "once", sleep_s=2),
        lambda: bank.ask("ann", "3", method=plain),
    )
    assert answers == [["1", "2"], ["1", "2"], ["1", "2", "once"], ["1", "2", "once", "3"]]
    assert bank.runs["once"] == 1


async def test_a_message_has_its_key_to_itself_too(bank):
    await bank.add()
    timer = send("ann", "timer", after=1)
    timer.work.sleep_s = 2
    await bank.ask("ann", "", timer)
    await bank.cluster.advance(2)
    assert await bank.ask("ann", "plain", method=plain) == ["timer", "plain"]


async def test_reads_go_on_and_see_no_half_of_its_change(bank):
    await bank.add()
    await bank.ask("ann", "1")
    call = bank.ask("ann", "2", sleep_s=5)
    await bank.cluster.advance(1)
    assert await bank.router.ask("ann", read, None, timeout_s=0.5) == ["1"]
    await call


async def test_writers_that_wait_at_the_gate_leave_threads_for_reads(bank):
    executor = bank.executor()
    write, look = Method[None, None]("write"), Method[None, None]("look", read_only=True)
    for method in write, look:
        executor.serve(method)(lambda _shard, _request: None)
    await bank.enter(executor)
    calls = [bank.ask("ann", sleep_s=10)]
    await bank.cluster.advance(1)
    calls += [asyncio.create_task(bank.router.ask("ann", write, None)) for _ in range(10)]
    await bank.cluster.advance(1)
    await bank.router.ask("ann", look, None, timeout_s=4)
    assert not any(call.done() for call in calls)
    await asyncio.gather(*calls)


async def test_a_call_that_gives_up_at_the_gate_never_runs(bank):
    await bank.add()
    answers = await in_turn(
        bank,
        lambda: bank.ask("ann", "slow", sleep_s=10),
        lambda: bank.ask("ann", "late", timeout_s=4),
        lambda: bank.ask("ann", "late", timeout_s=4, method=plain),
        lambda: bank.ask("ann", "last"),
    )
    assert [type(one).__name__ for one in answers[1:3]] == ["Overloaded"] * 2
    assert answers[-1] == ["slow", "last"]


async def serve_chains(bank):
    """Each handler waits a second, and then calls the rest of its keys."""
    executor = bank.executor()

    async def on_via(_shard, keys):
        await asyncio.sleep(1)
        if keys[1:]:
            return await bank.router.ask(keys[0], plain_via, keys[1:])
        return await bank.router.ask(keys[0], plain, Work("end"))

    executor.serve(via)(on_via)
    executor.serve(plain_via)(on_via)
    await bank.enter(executor)
    await bank.router.ask_many({"ann": Work(), "bob": Work()}, work)
    return lambda key, method, *keys: asyncio.create_task(bank.router.ask(key, method, list(keys)))


@pytest.mark.parametrize("keys", [["ann"], ["bob", "ann"]])
async def test_a_call_back_to_its_key_fails_at_once(bank, keys):
    ask, began_at = await serve_chains(bank), bank.cluster.now()
    with pytest.raises(CallFailed, match="would wait for ever"):
        await ask("ann", via, *keys)
    assert bank.cluster.now() - began_at < 3


async def test_one_of_two_keys_that_call_each_other_fails_and_the_other_succeeds(bank):
    ask = await serve_chains(bank)
    first, second = await in_turn(
        bank, lambda: ask("ann", via, "bob"), lambda: ask("bob", via, "ann")
    )
    assert first == ["end"]
    assert "in a cycle" in str(second)


@pytest.mark.parametrize("keys", [("ann", "bob"), ("bob", "ann")], ids=["own", "each other"])
async def test_plain_handlers_may_call_back_while_it_waits_for_them(bank, keys):
    ask = await serve_chains(bank)
    answers = await in_turn(
        bank,
        lambda: ask("ann", plain_via, keys[0]),
        lambda: ask("bob", plain_via, keys[1]),
        lambda: bank.ask("ann", "once"),
        lambda: bank.ask("bob", "once"),
    )
    assert all(isinstance(one, list) for one in answers), answers


@pytest.mark.parametrize(("changes", "runs"), [(1, 2), (1000, 3)])
async def test_a_conflict_with_a_task_is_repeated_only_twice(bank, changes, runs):
    executor = bank.executor()

    @executor.task
    async def chat(_shard, state):
        for _ in range(changes):
            await asyncio.sleep(0.5)
            state.log.append("chat")
        await asyncio.Future()

    await bank.enter(executor)
    [answer] = await in_turn(bank, lambda: bank.ask("ann", "x", sleep_s=1))
    assert bank.runs["x"] == runs
    assert answer == ["chat", "x"] if changes == 1 else "use one there too" in str(answer)
