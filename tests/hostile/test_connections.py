"""The HTTP listener's limits on clients that hold connections, send slowly or send invalid HTTP.

Each open connection takes a *slot*. A connection is *silent* until it sends a request, and may be
evicted for a new one.

`listening` runs the node's real HTTP listener with the given limits and a stub handler, and
`listener.count` is its number of open connections. A `RawClient` is a plain TCP socket, whose
`read` returns b"" once the server has closed it.
"""

import asyncio
import contextlib
import gc
import logging

import pytest
from aiohttp import web

from coordinator.api.server.connection import HEADER_BYTES_MAX, HEADERS_MAX, HttpConnection
from tests.hostile.callers import GET, RawClient, listening, raw_clients
from tests.waiting import until

NOT_HTTP = b"\x16\x03\r\n\r\n"


async def test_used_connections_keep_their_slots_and_new_ones_are_rejected():
    async with listening(connections=3) as (listener, port), raw_clients() as callers:
        for _ in range(3):
            callers.append(await RawClient.connect(port))
            assert b" 200 " in await callers[-1].request()
        callers.append(await RawClient.connect(port))
        response = await callers[-1].read_to_end()
        assert response.startswith(b"HTTP/1.1 503 ")
        assert b"Retry-After: 1" in response
        assert listener.count == 3
        callers[0].close()
        await until(lambda: listener.count == 2)
        callers.append(await RawClient.connect(port))
        assert b" 200 " in await callers[-1].request()


async def test_silent_connections_are_evicted_for_new_ones():
    async with listening(connections=3) as (listener, port), raw_clients() as callers:
        for _ in range(3):
            callers.append(await RawClient.connect(port))
        await until(lambda: listener.count == 3)
        for number in range(3):
            honest = await RawClient.connect(port)
            assert b" 200 " in await honest.request()
            callers.append(honest)
            assert await callers[number].read() == b""  # the oldest first
        assert listener.count == 3


async def test_one_address_cannot_take_all_slots():
    async with (
        listening(connections=6, connections_per_address=2) as (listener, port),
        raw_clients() as callers,
    ):
        for _ in range(2):
            callers.append(await RawClient.connect(port, "127.0.0.2"))
            assert b" 200 " in await callers[-1].request()
        for _ in range(4):
            callers.append(await RawClient.connect(port, "127.0.0.2"))
            assert (await callers[-1].read_to_end()).startswith(b"HTTP/1.1 503 ")
        callers.append(await RawClient.connect(port, "127.0.0.3"))
        assert b" 200 " in await callers[-1].request()
        assert listener.count == 3


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"GET",
        GET,
        b"no HTTP at all\r\n\r\n",
        b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\nx",
    ],
    ids=["nothing", "incomplete_request_line", "request", "junk", "incomplete_body"],
)
async def test_slot_is_freed_however_a_connection_ends(data: bytes):
    async with listening(connections_per_address=1) as (listener, port), raw_clients() as callers:

        async def is_answered() -> bool:
            callers.append(honest := await RawClient.connect(port))
            response = await honest.request()
            honest.close()
            return b" 200 " in response

        # The address has one slot, so the next client is served only once that slot is free.
        for _ in range(3):
            caller = await RawClient.connect(port)
            await caller.send(data)
            caller.close()
            await until(is_answered)
        await until(lambda: listener.count == 0)
        # The listener's indexes keep no entry either.
        assert listener._by_network == {}
        assert listener._silent == {}


@pytest.mark.parametrize("earlier_requests", [0, 1])
async def test_header_timeout_also_applies_to_reused_connections(
    earlier_requests: int,
):
    async with listening(header_timeout_s=0.1) as (listener, port), raw_clients() as callers:
        callers.append(caller := await RawClient.connect(port))
        for _ in range(earlier_requests):
            assert b" 200 " in await caller.request()
        await caller.send(b"GET / HTTP/1.1\r\nA")
        assert await caller.read() == b""
        await until(lambda: listener.count == 0)


async def test_trickling_bytes_does_not_extend_the_timeout():
    async with listening(header_timeout_s=0.3) as (listener, port), raw_clients() as callers:
        callers.append(caller := await RawClient.connect(port))
        await caller.send(b"GET / HTTP/1.1\r\n")
        await until(lambda: listener.count == 1)

        async def is_cut_off() -> bool:
            with contextlib.suppress(ConnectionError):
                await caller.send(b"A: b\r\n")
            return listener.count == 0

        await until(is_cut_off)


async def test_keep_alive_connection_may_idle_beyond_the_header_timeout():
    async with listening(header_timeout_s=0.1) as (_, port), raw_clients() as callers:
        callers.append(caller := await RawClient.connect(port))
        for _ in range(3):
            assert b" 200 " in await caller.request()
            await asyncio.sleep(0.2)


@pytest.mark.parametrize("earlier_requests", [0, 1])
@pytest.mark.parametrize(
    "header",
    [
        b"A: " + b"a" * 8_200 + b"\r\n",
        b"A: b\r\n" * (HEADERS_MAX + 1),
        b"".join(b"A%d: %s\r\n" % (n, b"a" * 4_000) for n in range(60)),
    ],
    ids=["one_long_field", "too_many_fields", "total_size"],
)
async def test_every_header_limit_is_enforced(header: bytes, earlier_requests: int):
    async with listening() as (listener, port), raw_clients() as callers:
        callers.append(caller := await RawClient.connect(port))
        for _ in range(earlier_requests):
            assert b" 200 " in await caller.request()
        request_start = b"GET / HTTP/1.1\r\nHost: x\r\n"
        try:
            for start in range(0, len(header), 2_000):
                await caller.send(request_start + header[start : start + 2_000])
                request_start = b""
                await asyncio.sleep(0.001)
            await caller.send(b"\r\n")
        except ConnectionError:
            pass  # disconnected partway through
        response = await caller.read_to_end()
        assert response == b"" or response.startswith((b"HTTP/1.1 400 ", b"HTTP/1.0 400 "))
        await until(lambda: listener.count == 0)
    assert HEADER_BYTES_MAX == 32_768  # the documented limit, which "total_size" exceeds


async def test_a_long_request_line_is_refused():
    async with listening() as (_, port), raw_clients() as callers:
        callers.append(caller := await RawClient.connect(port))
        response = await caller.request(b"GET /" + b"a" * 8_200 + b" HTTP/1.1\r\nHost: x\r\n\r\n")
        assert b" 400 " in response.partition(b"\r\n")[0]


async def test_invalid_http_gets_an_api_error_and_is_not_logged(
    caplog: pytest.LogCaptureFixture,
):
    caplog.set_level(logging.INFO)
    async with listening() as (_, port), raw_clients() as callers:
        caplog.clear()
        for junk in (
            b"\x16\x03\x01\r\n\r\n",  # the start of a TLS handshake
            b"GET / HTTP/1.1\r\nfor\tged: x\r\n\r\n",  # a tab in a header name
            GET[:-2] + b"Host: y\r\n\r\n",  # a second Host header
        ):
            callers.append(caller := await RawClient.connect(port))
            await caller.send(junk)
            response = await caller.read_to_end()
            assert b" 400 " in response.partition(b"\r\n")[0]
            assert b"application/problem+json" in response
            assert b"ged" not in response  # the invalid header name is not echoed
    assert caplog.records == []


@pytest.mark.parametrize(
    "data",
    [b"", GET, b"GET / HTTP/1.1\r\nA", NOT_HTTP, b"POST / HTTP/1.1\r\nHost: x\r\n"],
    ids=["nothing", "request", "incomplete_get", "junk", "incomplete_post"],
)
async def test_closed_connection_leaves_no_cyclic_garbage(data: bytes):
    async with listening(connections_per_address=20) as (listener, port):
        gc.collect()
        gc.disable()
        try:
            async with raw_clients() as callers:
                for _ in range(25):  # the last ones are rejected
                    callers.append(caller := await RawClient.connect(port))
                    await caller.send(data)
                    if data in {GET, NOT_HTTP}:  # only these get a response
                        await caller.read()
                # After junk, the server closes the connection itself, so there is no count to wait
                # for.
                await until(lambda: listener.count == 20 or data == NOT_HTTP)
            await until(lambda: listener.count == 0)
            await asyncio.sleep(0.05)
            assert not [item for item in collected_garbage() if isinstance(item, HttpConnection)]
        finally:
            gc.enable()


def collected_garbage() -> list[object]:
    """Return the objects that only the cycle collector can free."""
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        gc.collect()
        return list(gc.garbage)
    finally:
        gc.set_debug(0)
        gc.garbage.clear()


async def test_pipelined_requests_are_answered_in_order_with_backpressure():
    order: list[str] = []

    async def slow(request: web.Request) -> web.Response:
        order.append(request.path)
        await asyncio.sleep(0.001)
        return web.Response(text=request.path)

    async with listening(slow) as (listener, port), raw_clients() as callers:
        callers.append(caller := await RawClient.connect(port))
        many = b"".join(b"GET /%03d HTTP/1.1\r\nHost: x\r\n\r\n" % n for n in range(200))
        sending = asyncio.ensure_future(caller.send(many))
        received = b""
        while received.count(b"HTTP/1.1 200") < 200:
            received += await caller.read()
            # The server stops reading while its queue of parsed requests is full.
            (connection,) = (slot._protocol for slot in listener._slots)
            assert len(connection._messages) <= connection._max_msg_queue_size
        await sending
    assert order == [f"/{n:03}" for n in range(200)]


async def test_truncated_body_frees_its_slot():
    async def reading(request: web.Request) -> web.Response:
        return web.Response(text=str(len(await request.read())))

    async with listening(reading) as (listener, port):
        caller = await RawClient.connect(port)
        await caller.send(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\nabc")
        caller.close()
        await until(lambda: listener.count == 0)
