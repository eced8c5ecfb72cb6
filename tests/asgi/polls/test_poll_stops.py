"""Declared polls that take an item just as they are ended, in virtual time."""

import asyncio
import contextlib

import pytest
from fastapi import FastAPI, Request

from shard_coordinator import LeaseLost, Misdirected
from shard_coordinator.asgi.base.record import RECORD, RequestRecord
from tests.asgi.rooms import open_rooms
from tests.docs.matching.hosts import manuals_service


async def poll(rooms, handler, *, layers=0, has_left=False):
    """Return the status of a poll on the shard "0"."""

    async def pass_on(request, call_next):
        return await call_next(request)

    app, unread, sent = FastAPI(), asyncio.Queue(), asyncio.Queue()
    app.post("/")(handler)
    for _ in range(layers):
        app.middleware("http")(pass_on)
    unread.put_nowait({"type": "http.disconnect" if has_left else "http.request"})
    scope = {"type": "http", "method": "POST", "path": "/", "headers": [], "query_string": b""}
    shard = rooms.executor.owned("0")
    with contextlib.suppress(Misdirected, LeaseLost):  # the application has sent 500
        await rooms.shards.serve(
            shard, app, scope | {RECORD: RequestRecord(is_declared_poll=True)}, unread.get, sent.put
        )
    return sent.get_nowait()["status"]


async def stop_during_poll(rooms, work, event="drain"):
    """Run `work(shard)` in a poll once the stop has begun. Return its status and the seconds."""

    async def handler(request: Request):
        shard = request.state.shard
        while shard.may_act():
            shard.touch()  # the polls of an idle shard are ended at once
            await asyncio.sleep(0.001)
        await work(shard)

    return await asyncio.gather(poll(rooms, handler, layers=1), rooms.stop(event))


@pytest.mark.parametrize("event", ["balance", "drain", "exit"])
@pytest.mark.parametrize("write_s", [0.03, 3])
async def test_a_poll_hands_out_its_item_in_a_block_that_begins_during_the_stop(event, write_s):
    async def hand_out(shard):
        await asyncio.sleep(0.005)
        with shard.in_use():
            for _ in range(2):
                with shard.in_use():
                    await asyncio.sleep(write_s / 2)
            rooms.log.append("written")
        await asyncio.sleep(0.03)  # the response passes through the application

    async with open_rooms() as rooms:
        status, stop_s = await stop_during_poll(rooms, hand_out, event)
        assert (status, rooms.log) == (200, ["written", "saved"])
        assert stop_s < write_s + 0.5


@pytest.mark.parametrize(("block_s", "limit_s"), [(0.1, 0.5), (45, 8.5)])
async def test_a_poll_that_waits_in_blocks_cannot_hold_up_the_stop(block_s, limit_s):
    async def wait(shard):
        for _ in range(100):
            with shard.in_use():
                await asyncio.sleep(block_s)

    async with open_rooms() as rooms:
        _, stop_s = await stop_during_poll(rooms, wait)
        assert stop_s < limit_s


@pytest.mark.parametrize("reason", ["was ended", "has no lease", "uses another shard"])
async def test_a_poll_gets_no_block_that_could_outlast_its_shard(reason):
    async def write(shard):
        if reason == "was ended":
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(45)
        elif reason == "has no lease":
            shard._state.ends_at = shard.activity.clock()
        else:
            shard = rooms.executor.owned("1")
            shard.activity.close()
        try:
            with shard.in_use():
                rooms.log.append("written")
        except Misdirected:
            rooms.log.append("refused")

    async with open_rooms(2) as rooms:
        await stop_during_poll(rooms, write, "restart")
        assert rooms.log == ["refused", "saved"]


async def test_a_shard_serves_again_if_its_move_is_withdrawn_during_a_late_block():
    async def handler():
        with shard.in_use():
            await shard.wanted_elsewhere()
        with shard.in_use():
            await operator.undrain_executor("test", "a")
            await asyncio.sleep(3)

    async with open_rooms() as rooms:
        operator, shard = rooms.cluster.operator(), rooms.executor.owned("0")
        drain = operator.drain_executor("test", "a", reason="test")
        status, _ = await asyncio.gather(poll(rooms, handler), drain)
        assert (status, rooms.executor.owned("0")) == (200, shard)


def manuals_poll(queue):
    async def handler(request: Request):
        request.state.shard_state = queue
        return await manuals_service()["poll"](request)

    return handler


async def test_the_manuals_poll_does_not_delay_a_stop():
    async with open_rooms() as rooms:
        request = asyncio.create_task(poll(rooms, manuals_poll(asyncio.Queue()), layers=1))
        await asyncio.sleep(1)
        assert await rooms.stop() < 0.1
        assert await request == 503


async def test_the_manuals_poll_leaves_a_backlog_alone_if_its_consumer_has_left():
    queue = asyncio.Queue()
    queue.put_nowait("item")
    async with open_rooms() as rooms:
        assert await poll(rooms, manuals_poll(queue), has_left=True) == 204
        assert queue.qsize() == 1


async def test_the_manuals_poll_delivers_or_keeps_an_item_that_crosses_its_end():
    outcomes = set()
    async with open_rooms() as rooms:
        for added_at in range(20):
            queue = asyncio.Queue()
            request = asyncio.create_task(poll(rooms, manuals_poll(queue)))
            await asyncio.sleep(1)
            [exchange] = rooms.executor.owned("0").activity.requests()
            for iteration in range(20):
                if iteration == added_at:
                    queue.put_nowait("item")
                if iteration == 10:
                    exchange.disconnect(rooms.cluster.now())
                await asyncio.sleep(0)
            outcomes.add((await request, queue.qsize()))
    assert outcomes == {(200, 0), (503, 1)}
