"""No move waits for a stream, its reader misses and repeats nothing, and no item is lost later."""

import asyncio
import contextlib
import itertools
import json
from collections import Counter

import pytest

from shard_coordinator import Method, Stream
from shard_coordinator.stored.entries import Entry
from tests.client.calls.rooms import FORMS, Rooms, lines, read, say

take = Stream[None, str]("take", resume=lambda *_: None)


async def stop_owner(fleet, how):
    """Take "k" from "a" to "b", and return how long that has taken."""
    cluster = fleet.cluster
    began = cluster.now()
    if how == "drain":
        async with cluster.operator() as operator:
            await operator.drain_executor("test", "a", reason="test")
    elif how == "move":
        await cluster.move("k", "b")
    else:
        await (fleet.executors["a"].leave() if how == "exit" else getattr(cluster, how)("a"))
    await cluster.until(lambda: fleet.executors["b"].owned("k"), within_s=400)
    return cluster.now() - began


@pytest.mark.heavy
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("how", ["move", "drain", "exit", "kill", "expire"])
async def test_readers_go_on_at_the_next_owner(fleet, form, how):
    rooms = Rooms(fleet, form)
    await rooms.add("a")
    for line in "123":
        await fleet.router.ask("k", say, line)
    quick, slow = read(fleet, "k", lines, 0), read(fleet, "k", lines, 0, pause_s=10)
    once = read(fleet, "k", Stream[int, str]("lines"), 2)
    await asyncio.sleep(5)
    await rooms.add("b")
    took_s = await stop_owner(fleet, how)
    assert took_s < 1 or how in ("kill", "expire")
    await fleet.router.ask("k", say, "4")
    await asyncio.sleep(30)
    assert quick == slow == list("1234")
    assert once == ["3", "StreamInterrupted"]
    assert (rooms.counts["opened"], rooms.counts["closed"]) == (5, 0 if how == "kill" else 3)


@pytest.mark.parametrize("form", FORMS)
async def test_no_item_shows_a_change_that_a_crash_loses(fleet, form):
    rooms = Rooms(fleet, form)
    await rooms.add("a")
    items = read(fleet, "k", lines, 0)
    await asyncio.sleep(5)
    await rooms.append_unawaited("a", "k", "saved")
    await asyncio.sleep(0.5)
    assert items == rooms.rows.get("k") == ["saved"]
    await rooms.add("b")
    await rooms.append_unawaited("a", "k", "lost")
    await asyncio.sleep(0.1)
    await stop_owner(fleet, "kill")
    await fleet.router.ask("k", say, "next")
    await asyncio.sleep(3)
    assert items == rooms.rows["k"] == ["saved", "next"]


@pytest.mark.heavy
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("option", ["", "show_unsaved", "respond_before_save"])
async def test_items_wait_through_an_outage_unless_the_store_opts_out(fleet, form, option):
    rooms = Rooms(fleet, form, **{option: True} if option else {})
    await rooms.add("a")
    items = read(fleet, "k", lines, 0)
    await asyncio.sleep(5)
    rooms.is_up.clear()
    await rooms.append_unawaited("a", "k", "one")
    await asyncio.sleep(60)
    assert items == (["one"] if option else [])
    rooms.is_up.set()
    await asyncio.sleep(1)
    assert (items, rooms.counts["opened"]) == (["one"], 1)


@pytest.mark.parametrize("reader_count", [1, 100])
async def test_a_large_value_is_not_encoded_for_each_reader(fleet, monkeypatch, reader_count):
    ticks = Stream[float, int]("ticks", read_only=True)

    async def on_ticks(_shard, delay_s):
        await asyncio.sleep(delay_s)
        for number in range(10):
            await asyncio.sleep(0.1)
            yield number

    rooms, encoded, snapshot = Rooms(fleet), [], Entry.snapshot
    rooms.rows["k"] = [json.dumps(list(range(50_000)))]
    await rooms.add("a", more=lambda executor, _: executor.serve(ticks)(on_ticks))
    monkeypatch.setattr(Entry, "snapshot", lambda *args: encoded.append(1) or snapshot(*args))
    readers = [read(fleet, "k", ticks, number / 1000) for number in range(reader_count)]
    await fleet.cluster.until(lambda: readers == [list(range(10))] * reader_count)
    assert len(encoded) <= min(10 * reader_count, 35) + 3


def takers(rooms, how):
    """Return what registers `take`, which removes each line in the given way."""

    def register(executor, opened):
        claimed = set()

        @executor.serve(take)
        async def on_take(shard, _request):
            async with opened(shard) as stored:
                while True:
                    while not (free := [line for line in stored.value if line not in claimed]):
                        await rooms.change(shard)
                    if how == "pop":
                        yield stored.value.pop(0)
                    elif how == "transaction":
                        async with stored.transaction() as value:
                            taken = [value.pop(0)] if value else []
                        for line in taken:
                            yield line
                    else:
                        with shard.in_use(), contextlib.ExitStack() as stack:
                            claimed.add(free[0])
                            stack.callback(claimed.remove, free[0])
                            yield free[0]
                            stored.value.remove(free[0])

    return register


@pytest.mark.heavy
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("how", ["pop", "transaction", "in_use"])
async def test_each_task_is_taken_once_while_its_list_moves(fleet, form, how):
    rooms = Rooms(fleet, form)
    tasks = rooms.rows["k"] = list(map(str, range(40)))
    await rooms.add("a", more=takers(rooms, how))
    workers = [read(fleet, "k", take, None, pause_s) for pause_s in (0.01, 0.08, 0.15)]
    await asyncio.sleep(1)
    await rooms.add("b", more=takers(rooms, how))
    for name in "bababa":
        await asyncio.sleep(0.77)
        began = fleet.cluster.now()
        await fleet.cluster.move("k", name)
        assert fleet.cluster.now() - began < 3
    await asyncio.sleep(30)
    assert Counter(itertools.chain(*workers)) == Counter(tasks)


async def test_a_stream_goes_on_while_a_drain_waits_for_other_work(fleet):
    rooms, slow = Rooms(fleet), Method[None, None]("slow")

    async def on_slow(_shard, _request):
        await asyncio.sleep(25)

    await rooms.add("a", more=lambda executor, _: executor.serve(slow)(on_slow))
    items, working = read(fleet, "k", lines, 0), fleet.start("k", None, slow)
    await asyncio.sleep(2)
    await rooms.add("b")
    draining = asyncio.create_task(stop_owner(fleet, "drain"))
    await asyncio.sleep(10)
    await fleet.router.ask("k", say, "meanwhile")
    await asyncio.sleep(0.1)
    assert (items, rooms.counts["opened"]) == (["meanwhile"], 1)
    await asyncio.gather(working, draining)


@pytest.mark.parametrize("form", FORMS)
async def test_new_streams_delay_no_write(fleet, form):
    rooms = Rooms(fleet, form)
    rooms.save_s = 0.001
    await rooms.add("a", more=takers(rooms, "pop"))
    await fleet.router.ask("k", say, "first")
    for _ in range(3):
        read(fleet, "k", take, None)
        await asyncio.sleep(0.01)
        began = fleet.cluster.now()
        await fleet.router.ask("k", say, "next")
        assert fleet.cluster.now() - began < 0.05


async def test_a_shard_is_idle_only_after_its_last_reader(fleet):
    rooms = Rooms(fleet)
    await rooms.add("a", idle_timeout_s=5)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(anext(fleet.router.stream("k", lines, 0)), 90)
    assert rooms.counts["opened"] == 1
    await fleet.cluster.until(lambda: not fleet.cluster.owners(), within_s=8)


async def test_a_stream_is_opened_again_after_its_state_has_failed(fleet):
    starts = itertools.count(1)

    async def state(_shard):
        async def feed(number):
            await asyncio.sleep(5 if number == 1 else 1000)
            raise ConnectionError

        async with asyncio.TaskGroup() as tasks:
            feeding = tasks.create_task(feed(number := next(starts)))
            yield str(number)
            feeding.cancel()

    executor = fleet.executor("a", state=state)

    @executor.serve(lines)
    async def on_lines(_shard, _seen, state):
        yield state
        await asyncio.Future()

    await fleet.enter(executor)
    items = read(fleet, "k", lines, 0)
    await asyncio.sleep(20)
    assert items == ["1", "2"]
