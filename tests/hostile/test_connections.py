"""The HTTP listener's limits on clients that hold connections, send slowly or send invalid HTTP.

Each open connection takes a *slot*. A connection is *silent* until it sends a request, and may be
evicted for a new one.

`running_listener` runs the node's real HTTP listener with the given limits and a stub handler.
`listener.count` is its number of open connections. Each client is a plain TCP socket, whose `read`
returns b"" once the server has closed it.
"""

import asyncio
import contextlib
import gc
import logging

import pytest
from aiohttp import web

from coordinator.api.server.connection import HEADER_BYTES_MAX, HEADERS_MAX, HttpConnection
from tests.hostile.raw_clients import GET, only_server_connection, running_listener
from tests.waiting import until

NOT_HTTP = b"\x16\x03\r\n\r\n"
OVERLONG_TEXT = b"a" * 8_200
"""Longer than the 8 KiB that aiohttp allows for a request line or a header field."""


async def test_used_connections_keep_their_slots_and_new_ones_are_rejected():
    async with running_listener(connections=3) as (listener, clients):
        used = [await clients.connect() for _ in range(3)]
        for client in used:
            assert b" 200 " in await client.request()
        rejected = await clients.connect()
        response = await rejected.read_to_end()
        assert response.startswith(b"HTTP/1.1 503 ")
        assert b"Retry-After: 1" in response
        assert listener.count == 3
        used[0].close()
        await until(lambda: listener.count == 2)
        client = await clients.connect()
        assert b" 200 " in await client.request()


@pytest.mark.heavy
async def test_silent_connections_are_evicted_for_new_ones_oldest_first():
    async with running_listener(connections=3) as (listener, clients):
        silent_clients = [await clients.connect() for _ in range(3)]
        await until(lambda: listener.count == 3)
        for oldest in silent_clients:
            newcomer = await clients.connect()
            assert b" 200 " in await newcomer.request()
            assert await oldest.read() == b""
        assert listener.count == 3


async def test_one_address_cannot_take_all_slots():
    async with running_listener(connections=6, connections_per_address=2) as (listener, clients):
        for _ in range(2):
            client = await clients.connect(source="127.0.0.2")
            assert b" 200 " in await client.request()
        for _ in range(4):
            client = await clients.connect(source="127.0.0.2")
            assert (await client.read_to_end()).startswith(b"HTTP/1.1 503 ")
        client = await clients.connect(source="127.0.0.3")
        assert b" 200 " in await client.request()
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
    async with running_listener(connections_per_address=1) as (listener, clients):

        async def new_client_is_served() -> bool:
            newcomer = await clients.connect()
            response = await newcomer.request()
            newcomer.close()
            return b" 200 " in response

        # The address has one slot, so the next client is served only once that slot is free.
        for _ in range(3):
            client = await clients.connect()
            await client.send(data)
            client.close()
            await until(new_client_is_served)
        await until(lambda: listener.count == 0)
        # Nothing is left in the listener's counts per address or its list of silent connections.
        assert listener._by_network == {}
        assert listener._silent == {}


@pytest.mark.parametrize("earlier_requests", [0, 1])
async def test_header_timeout_also_applies_to_reused_connections(
    earlier_requests: int,
):
    async with running_listener(header_timeout_s=0.1) as (listener, clients):
        client = await clients.connect()
        for _ in range(earlier_requests):
            assert b" 200 " in await client.request()
        await client.send(b"GET / HTTP/1.1\r\nA")
        assert await client.read() == b""
        await until(lambda: listener.count == 0)


async def test_trickling_bytes_does_not_extend_the_timeout():
    async with running_listener(header_timeout_s=0.3) as (listener, clients):
        client = await clients.connect()
        await client.send(b"GET / HTTP/1.1\r\nA: ")
        await until(lambda: listener.count == 1)

        async def send_a_byte_and_check_for_disconnect() -> bool:
            # Single bytes of one value stay below every size limit, so only the timeout applies.
            with contextlib.suppress(ConnectionError):
                await client.send(b"a")
            return listener.count == 0

        await until(send_a_byte_and_check_for_disconnect)


async def test_keep_alive_connection_may_idle_beyond_the_header_timeout():
    async with running_listener(header_timeout_s=0.1) as (_, clients):
        client = await clients.connect()
        for _ in range(3):
            assert b" 200 " in await client.request()
            await asyncio.sleep(0.2)


@pytest.mark.parametrize("earlier_requests", [0, 1])
@pytest.mark.parametrize(
    "header",
    [
        b"A: " + OVERLONG_TEXT + b"\r\n",
        b"A: b\r\n" * (HEADERS_MAX + 1),
        b"".join(b"A%d: %s\r\n" % (n, b"a" * 4_000) for n in range(60)),
    ],
    ids=["one_long_field", "too_many_fields", "total_size"],
)
async def test_every_header_limit_is_enforced(header: bytes, earlier_requests: int):
    async with running_listener() as (listener, clients):
        client = await clients.connect()
        for _ in range(earlier_requests):
            assert b" 200 " in await client.request()
        request = b"GET / HTTP/1.1\r\nHost: x\r\n" + header + b"\r\n"
        # Send it in pieces. The server may disconnect partway through.
        with contextlib.suppress(ConnectionError):
            for start in range(0, len(request), 2_000):
                await client.send(request[start : start + 2_000])
                await asyncio.sleep(0.001)
        response = await client.read_to_end()
        # The server responds with 400, or closes the connection without a response.
        assert response == b"" or response.startswith((b"HTTP/1.1 400 ", b"HTTP/1.0 400 "))
        await until(lambda: listener.count == 0)
    assert HEADER_BYTES_MAX == 32_768  # the documented limit, which "total_size" exceeds


async def test_a_long_request_line_is_refused():
    async with running_listener() as (_, clients):
        client = await clients.connect()
        response = await client.request(b"GET /" + OVERLONG_TEXT + b" HTTP/1.1\r\nHost: x\r\n\r\n")
        assert b" 400 " in response.partition(b"\r\n")[0]


async def test_invalid_http_gets_an_api_error_and_is_not_logged(
    caplog: pytest.LogCaptureFixture,
):
    caplog.set_level(logging.INFO)
    async with running_listener() as (_, clients):
        caplog.clear()
        for junk in (
            b"\x16\x03\x01\r\n\r\n",  # the start of a TLS handshake
            b"GET / HTTP/1.1\r\nsecret\tname: x\r\n\r\n",  # a tab in a header name
            b"GET / HTTP/1.1\r\nHost: x\r\nHost: y\r\n\r\n",  # a second Host header
        ):
            client = await clients.connect()
            await client.send(junk)
            response = await client.read_to_end()
            assert b" 400 " in response.partition(b"\r\n")[0]
            assert b"application/problem+json" in response
            assert b"secret" not in response  # the invalid header name is not echoed
    assert caplog.records == []


@pytest.fixture
def _manual_collection():
    """Stop automatic collection, and hide the existing objects so that a manual one is fast."""
    gc.disable()
    gc.freeze()
    yield
    gc.enable()


@pytest.mark.usefixtures("_manual_collection")
@pytest.mark.parametrize(
    ("data", "gets_response", "open_connections"),
    [
        pytest.param(b"", False, 20, id="nothing"),
        pytest.param(GET, True, 20, id="request"),
        pytest.param(b"GET / HTTP/1.1\r\nA", False, 20, id="incomplete_get"),
        pytest.param(b"POST / HTTP/1.1\r\nHost: x\r\n", False, 20, id="incomplete_post"),
        pytest.param(NOT_HTTP, True, 0, id="junk"),  # the server closes these itself
    ],
)
async def test_closed_connection_leaves_no_cyclic_garbage(
    data: bytes, *, gets_response: bool, open_connections: int
):
    async with running_listener(connections_per_address=20) as (listener, clients):
        for _ in range(25):  # five more than the limit
            client = await clients.connect()
            await client.send(data)
            if gets_response:
                await client.read()
        await until(lambda: listener.count == open_connections)
        clients.close_all()
        await until(lambda: listener.count == 0)
        await asyncio.sleep(0.05)  # let the closed connections' tasks end
        assert not [item for item in collected_garbage() if isinstance(item, HttpConnection)]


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

    async def respond_slowly(request: web.Request) -> web.Response:
        order.append(request.path)
        await asyncio.sleep(0.001)
        return web.Response(text=request.path)

    async with running_listener(respond_slowly) as (listener, clients):
        client = await clients.connect()
        requests = b"".join(b"GET /%03d HTTP/1.1\r\nHost: x\r\n\r\n" % n for n in range(200))
        sending = asyncio.ensure_future(client.send(requests))
        received = b""
        while received.count(b"HTTP/1.1 200") < 200:
            received += await client.read()
            # The server stops reading while its queue of parsed requests is full.
            connection = only_server_connection(listener)
            assert len(connection._messages) <= connection._max_msg_queue_size
        await sending
    assert order == [f"/{n:03}" for n in range(200)]


async def test_truncated_body_frees_its_slot():
    is_reading = asyncio.Event()

    async def read_body(request: web.Request) -> web.Response:
        is_reading.set()
        return web.Response(body=await request.read())

    async with running_listener(read_body) as (listener, clients):
        client = await clients.connect()
        await client.send(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\nabc")
        await until(is_reading.is_set)
        assert listener.count == 1
        client.close()
        await until(lambda: listener.count == 0)
