"""What clients and operators are told about a change that is not saved, in virtual time."""

import asyncio
import contextlib
import threading

import pytest
from fastapi import Request, Response

from shard_coordinator import FencedOut, Stored
from shard_coordinator.asgi.admission.slots import Slots
from shard_coordinator.asgi.base.record import RECORD, RequestRecord
from shard_coordinator.stored.entries import OpenShard
from tests.asgi.serving.stored_service import (
    WRITE_S,
    add,
    after,
    answering,
    read,
    service_of,
    streaming,
)


@pytest.fixture
async def service():
    async with service_of() as service:
        yield service


async def ping():
    pass


def showing(status):
    async def handler(request: Request):
        await asyncio.sleep(WRITE_S)
        return Response(str(request.state.shard_state["count"]), status)

    return handler


# Other responses


@pytest.mark.heavy
@pytest.mark.parametrize("layers", [0, 1])
@pytest.mark.parametrize(
    ("method", "status", "waits"),
    [
        *((method, 200, True) for method in ("GET", "HEAD", "OPTIONS")),
        *(("GET", status, True) for status in (304, 404)),
        ("POST", 409, True),
        ("GET", 502, False),
    ],
)
async def test_a_response_waits_for_an_awaited_save(service, method, status, waits, layers):
    other = service.call(showing(status), method, layers=layers)
    _, reply = await asyncio.gather(after(WRITE_S * 0.75, service.call(add)), other)
    assert (reply.status, reply.saved[0]) == (status, {"k": 1} if waits else {})
    assert service.database.writes == [["k"]]


async def test_a_read_waits_for_a_change_that_is_in_no_snapshot_yet(service):
    calls = service.call(add), after(0.05, service.call(add)), after(0.1, service.call(read, "GET"))
    *_, reply = await asyncio.gather(*calls)
    assert (reply.body, reply.saved[0]) == (b'{"count":2}', {"k": 2})


async def test_a_read_waits_after_the_writers_client_has_left(service):
    service.database.delay_s = 5
    write = asyncio.create_task(service.call(add))
    await asyncio.sleep(1)
    write.cancel()
    assert (await service.call(read, "GET")).saved[0] == {"k": 1}


@pytest.mark.parametrize("handler", [add, streaming(["a", "b"])])
async def test_a_read_waits_once_and_never_for_its_own_change(service, handler):
    _, reply = await asyncio.gather(service.call(add), after(0.1, service.call(handler, "GET")))
    assert (reply.saved[-1], service.database.writes) == ({"k": 1}, [["k"]])
    assert (await service.call(handler, "GET")).took_s < 0.01


@pytest.mark.parametrize("has_generator", [False, True])
@pytest.mark.parametrize("is_edited", [False, True])
@pytest.mark.parametrize("read_s", [0.1, 1])
async def test_a_read_waits_for_the_keys_of_its_blocks(has_generator, is_edited, read_s):
    async def use_cart(request: Request):
        async with service.store.use(request.state.shard, "k/cart") as cart:
            cart.value["count"] += request.method == "POST"
        await asyncio.sleep(read_s * (request.method == "GET"))

    async with service_of(has_generator=has_generator) as service:
        await service.call(use_cart, "GET")
        service.database.is_down = True
        replies = asyncio.gather(after(0.05, service.call(use_cart)), service.call(use_cart, "GET"))
        await service.cluster.until(lambda: service.database.writes)
        service.database.edited |= {"k/cart"} if is_edited else set()  # the retry finds that
        await asyncio.sleep(2 * WRITE_S)
        service.database.is_down = False
        _, reply = await replies
    assert (reply.status, reply.saved[0]) == ((503, {}) if is_edited else (200, {"k/cart": 1}))


async def test_in_an_outage_a_key_with_an_awaited_change_refuses_before_the_handler_runs(service):
    await service.call(read, "GET", "other")
    service.database.is_down = True
    replies = await asyncio.gather(service.call(add), after(2, service.call(read, "GET")))
    assert [reply.status for reply in replies] == [503, 503]
    refused = await service.call(add, "GET")
    assert (refused.status, refused.took_s < 0.01) == (503, True)
    assert b"retry-after" in refused.headers
    assert (await service.call(read, "GET", "other")).status == 200
    service.database.is_down = False
    await asyncio.sleep(1)
    assert (await service.call(read, "GET")).body == b'{"count":1}'


@pytest.mark.heavy
@pytest.mark.parametrize("has_generator", [False, True])
@pytest.mark.parametrize(
    ("begins_s", "takes_s", "leaves_after_s", "outage_s", "status"),
    [
        (2, 0, None, 5, 200),
        (2, 0, None, 20, 503),
        (15, 0, None, 20, 503),
        (2, 0, 2, 5, 503),
        (0, 2, None, 20, 200),
    ],
    ids=["short outage", "long outage", "overdue", "client leaves", "began before the write"],
)
async def test_a_get_that_takes_an_item_delivers_it_or_does_not_run(
    *, has_generator, begins_s, takes_s, leaves_after_s, outage_s, status
):
    async def change(request: Request):
        async with service.store.use(request.state.shard, "k") as queue:
            await asyncio.sleep(takes_s * (request.method == "GET"))
            queue.value["count"] += 10 if request.method == "POST" else -1

    async def end_outage():
        service.database.is_down = False

    async with service_of(has_generator=has_generator) as service:
        await service.call(change)
        service.database.is_down = True
        get = after(begins_s, service.call(change, "GET", leaves_after_s=leaves_after_s))
        reply, *_ = await asyncio.gather(
            get, after(1, service.call(change)), after(outage_s, end_outage())
        )
        await asyncio.sleep(15)
    assert (reply.status, service.database.counts()) == (status, {"k": 20 - (status == 200)})
    assert (b"retry-after" in reply.headers) == (status == 503)


@pytest.mark.parametrize("has_generator", [False, True])
async def test_reads_that_wait_for_a_write_leave_the_slots_to_other_keys(has_generator):
    async def use_cart(request: Request):
        async with service.store.use(request.state.shard, "k") as cart:
            cart.value["count"] += request.method == "POST"

    async with service_of(has_generator=has_generator) as service:
        shards = service.shards
        shards.slots = Slots(1, 30, shards.turn_queue, shards.counts)
        await service.call(ping, "GET", "other")
        service.database.is_down = True
        waiting = service.call(use_cart), after(1, service.call(use_cart, "GET"))
        *_, other = await asyncio.gather(*waiting, after(2, service.call(ping, "GET", "other")))
    assert (other.status, other.took_s < 0.5) == (200, True)


@pytest.mark.heavy
@pytest.mark.parametrize(
    "fields",
    [
        {RECORD: RequestRecord(is_declared_poll=True)},
        {"headers": [(b"accept", b"text/event-stream")]},
        {"headers": [(b"accept", b"application/json, Text/Event-Stream;q=0.9")]},
    ],
)
@pytest.mark.parametrize("outage_s", [1, 12])
async def test_polls_and_event_streams_never_wait(service, fields, outage_s):
    service.database.is_down = True
    other = after(outage_s, service.call(read, "GET", **fields))
    _, reply = await asyncio.gather(service.call(add), other)
    assert (reply.status, reply.took_s < 0.01) == (200, True)


@pytest.mark.parametrize("has_generator", [False, True])
@pytest.mark.parametrize("option", ["show_unsaved", "respond_before_save"])
async def test_a_service_can_choose_to_show_unsaved_changes(option, has_generator):
    async def use_cart(request: Request):
        async with service.store.use(request.state.shard, "k/cart") as cart:
            if request.method == "POST":
                cart.value["count"] += 1
                await cart.save()
            return cart.value["count"]

    async with service_of(has_generator=has_generator, **{option: True}) as service:
        await service.call(use_cart, "GET")
        other = after(0.1, service.call(use_cart, "GET"))
        _, reply = await asyncio.gather(service.call(use_cart), other)
        assert (reply.body, reply.saved[0]) == (b"1", {})
    with pytest.raises(TypeError, match=f"{option} must be True or False, got 'no'"):
        Stored(print, print, **{option: "no"})


async def test_a_read_survives_a_deletion_during_its_wait(service):
    async def delete(request: Request):
        await request.state.stored.delete()

    others = after(0.05, service.call(read, "GET")), after(0.1, service.call(delete))
    _, reply, _ = await asyncio.gather(service.call(add), *others)
    assert (reply.status, reply.is_complete, reply.error) == (200, True, None)


@pytest.mark.parametrize("outage_s", [1, 12])
async def test_a_block_that_cannot_begin_in_an_outage_gets_503(service, outage_s, monkeypatch):
    async def add_order(request: Request):
        async with service.store.use(request.state.shard, "order-k") as order:
            order.value["count"] += 1

    monkeypatch.setattr(OpenShard, "is_home_of", lambda _run, key: key == "k")
    await service.call(add_order)
    service.database.refused.add("order-k")
    replies = await asyncio.gather(
        service.call(add_order), after(outage_s, service.call(add_order))
    )
    service.database.refused.clear()
    assert [(reply.status, reply.error) for reply in replies] == [(503, None)] * 2


async def test_a_block_whose_key_cannot_be_read_again_gets_503(service, monkeypatch):
    async def add_order(request: Request):
        async with service.store.use(request.state.shard, "order-k") as order:
            order.value["count"] += 1

    monkeypatch.setattr(OpenShard, "is_home_of", lambda _run, key: key == "k")
    await service.call(add_order)
    service.database.is_down = True
    reply = await service.call(add_order)
    assert (reply.status, reply.error) == (503, None)


# Refusals


@pytest.mark.parametrize("error", [FencedOut, ValueError])
@pytest.mark.parametrize("status", [200, 409])
async def test_a_handler_may_report_a_failed_save_but_not_as_a_success(service, error, status):
    async def handler(request: Request):
        await add(request)
        if error is FencedOut:
            service.database.edited.add("k")
        else:
            request.state.shard_state["lock"] = threading.Lock()
        with contextlib.suppress(error):
            await request.state.stored.save()
        return Response(status_code=status)

    reply = await service.call(handler)
    if status == 409:
        assert (reply.status, reply.error) == (409, None)
    else:
        assert reply.status == (503 if error is FencedOut else None)


async def test_a_refusal_whose_change_is_discarded_is_not_sent(service):
    service.database.edited.add("k")
    assert (await service.call(answering(Response(status_code=401)))).status == 503


# Operators


async def slow_add(request: Request):
    await add(request)
    await asyncio.sleep(3)


async def add_and_save(request: Request):
    await add(request)
    await request.state.stored.save()


@pytest.mark.parametrize("handler", [add, slow_add, add_and_save])
@pytest.mark.parametrize("earlier", ["GET", "POST"])
async def test_a_discarded_change_whose_request_failed_is_only_logged(
    service, handler, earlier, caplog
):
    await service.call(read if earlier == "GET" else add, earlier)
    service.database.edited.add("k")
    assert (await service.call(handler)).status == 503
    assert (await service.pages(), "changes_lost" in caplog.text) == ([], True)


@pytest.mark.parametrize("then_writes", [False, True])
@pytest.mark.parametrize("cause", ["read", "open stream", "block", "respond_before_save"])
async def test_a_discarded_change_that_may_have_been_confirmed_pages(cause, then_writes):
    async def stream(scope, _receive, send):
        scope["state"]["shard_state"]["count"] += 1
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await asyncio.sleep(3)

    async def keep(request: Request):
        kept.append(request.state)

    kept, streams = [], []
    async with service_of(respond_before_save=cause == "respond_before_save") as service:
        await service.call(keep)
        await asyncio.sleep(2)
        service.database.edited.add("k")
        if cause == "open stream":
            streams.append(asyncio.create_task(service.call_app(stream, "GET")))
        elif cause == "block":
            with kept[0].shard.in_use():
                kept[0].shard_state["count"] += 1
        else:
            await service.call(add, "GET" if cause == "read" else "POST")
        if then_writes:
            await after(0.15, service.call(add))
        await asyncio.gather(*streams)
        pages = await service.pages()
    assert ["key 'k' lost its unsaved changes" in page for page in pages] == [True]
