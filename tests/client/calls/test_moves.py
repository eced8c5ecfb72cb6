"""Calls through drains, exits, kills and outages, also calls from one key to another."""

import asyncio
from collections import Counter
from dataclasses import replace
from functools import partial

import pytest

from shard_coordinator import Method, OutcomeUnknown, Switchboard, TimedOut
from tests.client.calls.fleet import Work, work


async def stop(fleet, how, executor):
    if how == "exit":
        await executor.leave()
    else:
        await fleet.cluster.operator().drain_executor("test", executor.name, reason="test")
        await fleet.cluster.until(lambda: not executor.running(), within_s=400)


@pytest.mark.parametrize("how", ["drain", "exit"])
@pytest.mark.parametrize(
    "paths", [["x"], ["xy"], ["xzx"], ["xy", "yx"], ["xzy", "yzx", "zxz"]], ids=str
)
@pytest.mark.heavy
async def test_keys_that_call_each_other_move_without_a_failure_or_a_stall(fleet, how, paths):
    old, _ = await fleet.add("a"), await fleet.add("b")
    await fleet.cluster.place({"x": "a", "y": "a", "z": "b"})
    calls, began_at = [], fleet.cluster.now()
    for number in range(100):
        if number == 10:
            stopping = asyncio.create_task(stop(fleet, how, old))
        key, *then = paths[number % len(paths)]
        calls.append(fleet.start(key, Work(10 * number, 0.1, then=then)))
        await asyncio.sleep(0.04)
    assert set(await asyncio.gather(*calls)) == {"a", "b"}
    await stopping
    assert fleet.begun == fleet.ended
    assert set(fleet.begun.values()) == {1}
    assert fleet.cluster.now() - began_at < 7


@pytest.mark.parametrize("way", ["task", "job"])
async def test_the_block_of_a_task_or_job_can_call_its_own_closed_shard(fleet, way):
    executor, outcomes = fleet.executor("a"), []

    async def step(shard):
        await fleet.cluster.until(lambda: shard.activity.is_limited)
        outcomes.append(await fleet.router.ask(shard.key, work, Work(), timeout_s=2))

    async def run(shard):
        with shard.in_use():
            await step(shard)
        await asyncio.Event().wait()

    @executor.serve(work)
    async def answer(_shard, _request):
        return "done"

    if way == "task":
        executor.task(run)
    else:
        executor.job(every=5)(step)
    await fleet.enter(executor)
    await fleet.cluster.place({"x": "a"})
    await fleet.cluster.until(executor.owned("x").activity.work)
    await executor.leave()
    assert outcomes == ["done"]


async def test_a_steady_stream_of_calls_from_one_block_does_not_hold_up_an_exit(fleet):
    old, _ = await fleet.add("a"), await fleet.add("b")
    await fleet.cluster.place({"x": "a", "y": "b"})

    async def keep_calling(after_s):
        await asyncio.sleep(after_s)
        while not leaving.done():
            await fleet.router.ask("x", work, Work(sleep_s=3))

    async def leave():
        await asyncio.sleep(2)
        await old.leave()

    leaving = asyncio.create_task(leave())
    with fleet.executors["b"].owned("y").in_use():
        await asyncio.gather(*map(keep_calling, (0, 1, 1.5, 2.5)), return_exceptions=True)
    assert fleet.begun == fleet.ended


async def in_group(call):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(call)


async def awaited_later(call):
    task = asyncio.create_task(call)
    await asyncio.sleep(0.5)
    await task


WAITS = {"gather": asyncio.gather, "group": in_group, "later": awaited_later}


@pytest.mark.parametrize("wait", WAITS)
async def test_a_closed_shard_takes_a_call_that_its_work_awaits_through_a_task(fleet, wait):
    executor, step = fleet.executor("a"), Method[int, None]("step")

    @executor.serve(step)
    async def on_step(shard, calls_left):
        if calls_left:
            await fleet.cluster.until(lambda: shard.activity.is_limited)
            await WAITS[wait](fleet.router.ask(shard.key, step, calls_left - 1, timeout_s=2))

    await fleet.enter(executor), await fleet.add("b")
    await fleet.cluster.place({"x": "a"})
    first = fleet.start("x", request=3, method=step)
    await fleet.cluster.advance(0.5)
    await executor.leave()
    assert await first is None


@pytest.mark.parametrize("entry", ["ask", "call", "call_many"])
async def test_steps_that_nothing_waits_for_do_not_hold_up_an_exit(fleet, entry):
    executor, step, sent, ended = fleet.executor("a"), Method[None, None]("step"), [], []
    switchboard = Switchboard(executor, fleet.router)

    async def forward(*_):
        return ["x"]

    send = {
        "ask": lambda: fleet.router.ask("x", step, None),
        "call": lambda: switchboard.call("x", on_step, forward),
        "call_many": lambda: switchboard.call_many({"x": None}, on_step, forward),
    }[entry]

    @executor.serve(step)
    async def on_step(_shard, _request=None):
        await asyncio.sleep(1.5)
        sent.append(asyncio.create_task(send()))
        await asyncio.sleep(1)
        ended.append(None)

    await fleet.enter(executor), await fleet.add("b")
    await fleet.cluster.place({"x": "a"})
    sent.append(asyncio.create_task(send()))
    await fleet.cluster.advance(4)
    began_at = fleet.cluster.now()
    await executor.leave()
    assert fleet.cluster.now() - began_at < (5 if entry == "ask" else 4)  # `ask` runs one more step
    assert len(ended) == len(sent) - 1
    await asyncio.gather(*sent, return_exceptions=True)  # the other executor lacks the method


@pytest.mark.parametrize(
    ("shape", "chains"), [("block", 5), ("awaits its key", 1), ("sent by its callee", 1)]
)
async def test_each_chain_that_nothing_waits_for_ends_whole_at_an_exit(fleet, shape, chains):
    executor, step, sent, counts = fleet.executor("a"), Method[bool, None]("step"), [], Counter()

    async def send_next():
        sent.append(fleet.start("x", request=True, method=step))
        await asyncio.sleep(0.5)

    @executor.serve(step)
    async def on_step(shard, is_step):
        counts["begun"] += 1
        if is_step:
            await asyncio.sleep(1.5)
            if shape == "block":
                with shard.in_use():
                    await send_next()
            else:
                await fleet.router.ask("x", step, request=False, timeout_s=2)
        if shape == ("awaits its key" if is_step else "sent by its callee"):
            await send_next()
        counts["ended"] += 1

    await fleet.enter(executor), await fleet.add("b")
    await fleet.cluster.place({"x": "a"})
    for _ in range(chains):
        sent.append(fleet.start("x", request=True, method=step))
        await fleet.cluster.advance(0.3)
    await fleet.cluster.advance(4)
    began_at = fleet.cluster.now()
    await executor.leave()
    assert fleet.cluster.now() - began_at < 5
    assert counts["begun"] == counts["ended"]
    await asyncio.gather(*sent)


@pytest.mark.parametrize("entry", ["call", "call_many"])
async def test_a_closed_shard_takes_a_local_call_only_if_its_work_waits_for_that(fleet, entry):
    """The block of a task calls an open shard, whose handler calls back."""
    executor, handled, sent = fleet.executor("a"), [], []
    switchboard = Switchboard(executor, fleet.router)

    def send(key, handle):
        if entry == "call":
            return switchboard.call(key, handle, None, timeout_s=1)
        return switchboard.call_many({key: None}, handle, None, timeout_s=1)

    async def note(name, *_):
        handled.append(name)

    async def call_back(*_):
        sent.append(asyncio.create_task(send("x", partial(note, "not awaited"))))
        await send("x", partial(note, "awaited"))
        await asyncio.sleep(2)

    @executor.task
    async def run(shard):
        if shard.key == "x":
            with shard.in_use():
                await fleet.cluster.until(lambda: executor.owned("z"))
                shard.activity.pause_until(shard.activity.clock() + 3)
                await send("z", call_back)
        await asyncio.Event().wait()

    await fleet.enter(executor)
    await fleet.cluster.place({"x": "a", "z": "a"})
    await fleet.cluster.until(lambda: sent)
    await asyncio.gather(*sent, return_exceptions=True)
    assert handled == ["awaited"]


async def test_a_finished_run_takes_no_call_even_from_its_own_handler(fleet):
    executor, step, runs = fleet.executor("a"), Method[bool, None]("step"), []

    @executor.serve(step)
    async def on_step(shard, is_first):
        runs.append(shard)
        if is_first:
            shard.finish()
            await asyncio.sleep(2)
            await fleet.start(shard.key, request=False, method=step, timeout_s=1)

    await fleet.enter(executor)
    await fleet.router.ask("x", step, request=True)
    assert len(runs) == 1


@pytest.mark.parametrize("entry", ["call", "call_many"])
async def test_an_exit_loses_no_transfer_between_the_local_keys_of_a_switchboard(fleet, entry):
    old, _ = await fleet.add("a"), await fleet.add("b")
    await fleet.cluster.place({"x": "a", "y": "a"})
    switchboard, counts = Switchboard(old, fleet.router), Counter()

    async def credit(*_):
        counts["credits"] += 1

    async def forward(_address, batch):
        await credit()
        return list(batch)

    async def transfer(payer, payee, check_s):
        async def debit(_shard):
            await asyncio.sleep(check_s)
            counts["debits"] += 1
            if entry == "call":
                await switchboard.call(payee, credit, credit, timeout_s=30)
            else:
                await switchboard.call_many({payee: None}, credit, forward)

        await switchboard.call(payer, debit, None)

    transfers = asyncio.gather(transfer("x", "y", 3), transfer("y", "x", 3.1))
    await fleet.cluster.advance(0.1)
    began_at = fleet.cluster.now()
    await old.leave()
    await transfers
    assert counts == {"debits": 2, "credits": 2}
    assert fleet.cluster.now() - began_at < 5


async def test_a_call_is_sent_although_many_layers_of_tasks_await_it(fleet):
    """To follow each path from the call to the block would take 2 ** 100 steps."""
    executor = await fleet.add("a")
    await fleet.cluster.place({"x": "a"})

    async def first():
        await asyncio.sleep(0.1)
        return await fleet.router.ask("x", work, Work())

    async def after(earlier):
        return (await asyncio.gather(*earlier))[0]

    with executor.owned("x").in_use():
        layer = [asyncio.create_task(first())]
        for _ in range(100):
            layer = [asyncio.create_task(after(layer)) for _ in range(2)]
        assert await after(layer) == "a"


async def test_a_drain_waits_for_a_handler_as_long_as_for_a_tasks_block(fleet):
    old, _ = await fleet.add("a"), await fleet.add("b")
    await fleet.cluster.place({"x": "a"})
    long, endless = (
        fleet.start("x", Work(1, 200), timeout_s=900),
        fleet.start("x", Work(2, 800), timeout_s=900),
    )
    await fleet.cluster.settle()
    await stop(fleet, "drain", old)
    assert await long == "a"
    assert isinstance(await endless, OutcomeUnknown)
    assert fleet.begun == {1: 1, 2: 1}


async def test_a_kill_leaves_only_the_calls_in_progress_unknown(fleet):
    await fleet.add("a"), await fleet.add("b")
    await fleet.cluster.place({"x": "a"})
    running = fleet.start("x", Work(1, 1))
    await fleet.cluster.until(lambda: fleet.begun)
    await fleet.cluster.kill("a")
    hurried, patient = fleet.start("x", Work(2), timeout_s=2), fleet.start("x", Work(3))
    assert [type(await running), type(await hurried), await patient] == [
        OutcomeUnknown,
        TimedOut,
        "b",
    ]
    assert (fleet.begun, fleet.ended) == ({1: 1, 3: 1}, {3: 1})


async def test_an_owner_that_has_lost_its_lease_takes_no_call(fleet):
    await fleet.add("a"), await fleet.add("b")
    await fleet.cluster.place({"x": "a"})
    old = fleet.executors["a"].owned("x")
    fleet.cluster.cut("a")
    await fleet.cluster.until(lambda: not old.may_act())
    assert await fleet.start("x", Work()) == "b"
    fleet.cluster.heal("a")


async def test_a_replacement_with_the_same_name_gets_the_calls(fleet):
    first = await fleet.add("a")
    assert await fleet.start("x", Work(1)) == "a"
    await first.leave()
    waiting = fleet.start("x", Work(2))
    await fleet.add("a")
    assert await waiting == "a"
    assert fleet.begun == {1: 1, 2: 1}


async def test_a_service_keeps_its_own_address_while_it_adopts_calls(fleet):
    await fleet.add("a", address="10.0.0.5:80")
    assert await fleet.router.ask("x", work, Work()) == "a"
    assert (await fleet.router.lookup("x")).address == "10.0.0.5:80"


@pytest.mark.parametrize("fault", ["lacks the method", "is overloaded"])
async def test_only_the_owner_can_refuse_a_call(fleet, fault):
    """Routers also try the target of a handoff, before that has the shard."""
    await fleet.add("a"), await fleet.add("b", {"max_calls": 1})
    await fleet.cluster.place({"x": "a", "y": "b"})
    busy = fleet.start("y", Work(1, 5))
    await fleet.cluster.until(lambda: fleet.begun)
    if fault == "lacks the method":
        fleet.executors["b"]._served.clear()
    table = fleet.router._table
    table._cache["x"] = replace(table.owner("x"), executor="b")
    call = fleet.start("x", Work(2))
    await fleet.cluster.advance(0.1)
    table._cache.clear()
    assert [await call, await busy] == ["a", "b"]
