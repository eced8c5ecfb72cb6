"""Rejected clients get an error where possible, are read no further, and are throttled.

After its body is rejected, a connection *lingers*: it stays open, unread, for `LINGER_S`, so that
the client can read the error. Each rejection is a *strike* against the client's address. After too
many, its new connections are queued (`listener.held_back`) and admitted at `suspects_per_s`.

`listening` runs the node's real HTTP listener with the given limits and a stub handler, and
`listener.count` is its number of open connections. A `RawClient` is a plain TCP socket, whose
`read` returns b"" once the server has closed it.
"""

import asyncio
from typing import Any

import pytest
import uvloop
from aiohttp import web

from coordinator.api.server import connection, throttle
from coordinator.api.server.connection import LINGER_BYTES
from coordinator.api.server.listener import Listener
from tests.hostile.callers import GET, RawClient, listening, raw_clients
from tests.waiting import until

BODY_CHUNK = b"10000\r\n" + b"a" * 65_536 + b"\r\n"
CHUNKED_POST_HEADER = b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"


async def rejecting_handler(request: web.Request) -> web.Response:
    """Reject every body unread, and close the connection unless the path is /keep-alive."""
    if not request.can_read_body:
        return web.Response()
    response = web.Response(status=413, text="too much")
    if request.path != "/keep-alive":
        response.force_close()
    return response


def post_header(path: bytes, size: int) -> bytes:
    return b"POST " + path + b" HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % size


async def send_until_blocked(caller: RawClient) -> int:
    """Return how many bytes of an endless body the client manages to send."""
    size = 0
    while True:
        try:
            async with asyncio.timeout(0.2):
                await caller.send(BODY_CHUNK)
        except TimeoutError:
            return size
        size += len(BODY_CHUNK)


async def test_client_receives_the_error_while_its_body_stays_unread():
    async with listening(rejecting_handler) as (listener, port), raw_clients() as callers:
        callers.append(caller := await RawClient.connect(port))
        await caller.send(CHUNKED_POST_HEADER)
        response = await caller.read_to_end()  # the server half-closes while we still send
        assert response.startswith(b"HTTP/1.1 413 ")
        assert b"Connection: close" in response
        (connection,) = (slot._protocol for slot in listener._slots)
        assert connection.transport is not None
        assert not connection.transport.is_reading()
        assert await send_until_blocked(caller) < 16 << 20  # both kernels' buffers


async def test_rejected_connection_lingers_only_briefly(
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr(connection, "LINGER_S", 0.05)
    async with listening(rejecting_handler) as (listener, port), raw_clients() as callers:
        callers.append(caller := await RawClient.connect(port))
        await caller.send(post_header(b"/", 1 << 30))
        assert b" 413 " in await caller.read_to_end()
        await until(lambda: listener.count == 0)
        assert listener._lingering == {}


@pytest.mark.parametrize("size", [1, LINGER_BYTES])
async def test_rejecting_a_small_body_keeps_the_connection_usable(size: int):
    async with listening(rejecting_handler) as (_, port), raw_clients() as callers:
        callers.append(caller := await RawClient.connect(port))
        await caller.send(post_header(b"/keep-alive", size))
        assert b" 413 " in await caller.read()
        await caller.send(b"a" * size + GET)
        assert b" 200 " in await caller.read()


async def test_rejected_body_is_not_read_beyond_the_discard_limit(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(connection, "LINGER_S", 0.3)
    async with listening(rejecting_handler) as (listener, port), raw_clients() as callers:
        callers.append(caller := await RawClient.connect(port))
        await caller.send(post_header(b"/keep-alive", 1 << 30))
        assert b" 413 " in await caller.read()
        # Four chunks of 64 KiB exceed LINGER_BYTES, the most that the server discards.
        for _ in range(4):
            await caller.send(BODY_CHUNK)
        assert await caller.read() == b""
        await until(lambda: listener.count == 0)


async def test_lingering_connections_are_evicted_first():
    async with (
        listening(rejecting_handler, connections=2) as (listener, port),
        raw_clients() as callers,
    ):
        callers.append(silent := await RawClient.connect(port))
        await until(lambda: listener.count == 1)
        callers.append(rejected := await RawClient.connect(port))
        await rejected.send(post_header(b"/", 1 << 30))
        assert b" 413 " in await rejected.read_to_end()
        callers.append(honest := await RawClient.connect(port))
        assert b" 200 " in await honest.request()
        # The new connection replaced the lingering one, not the older silent one.
        assert b" 200 " in await silent.request()
        assert (listener.count, len(listener._lingering)) == (2, 0)


async def test_shutdown_does_not_wait_for_lingering_connections():
    async with raw_clients() as callers:
        async with listening(rejecting_handler) as (_, port):
            callers.append(rejected := await RawClient.connect(port))
            await rejected.send(post_header(b"/", 1 << 30))
            assert b" 413 " in await rejected.read_to_end()
            started_at = asyncio.get_running_loop().time()
        # Leaving the `listening` block stopped the listener.
        assert asyncio.get_running_loop().time() - started_at < connection.LINGER_S / 2


# Throttling of addresses with many rejections.


@pytest.fixture
def rejections_max(monkeypatch: pytest.MonkeyPatch) -> int:
    """Lower the number of rejections after which an address is throttled."""
    monkeypatch.setattr(throttle, "STRIKES_MAX", 5)
    return 5


async def cause_rejections(port: int, source: str, times: int) -> None:
    for _ in range(times):
        caller = await RawClient.connect(port, source)
        await caller.send(post_header(b"/", 1 << 30))
        assert b" 413 " in await caller.read_to_end()
        caller.close()


async def test_only_new_connections_from_a_throttled_address_wait(
    rejections_max: int, caplog: pytest.LogCaptureFixture
):
    async with (
        listening(rejecting_handler, suspects_per_s=0.001) as (listener, port),
        raw_clients() as callers,
    ):
        callers.append(early := await RawClient.connect(port, "127.0.0.2"))
        assert b" 200 " in await early.request()
        await cause_rejections(port, "127.0.0.2", rejections_max + 1)
        callers.append(first_admitted := await RawClient.connect(port, "127.0.0.2"))
        assert b" 200 " in await first_admitted.request()  # the next turn is in 1,000 s
        for _ in range(3):
            callers.append(late := await RawClient.connect(port, "127.0.0.2"))
            await late.send(GET)
        await until(lambda: listener.held_back == 3)
        callers.append(other := await RawClient.connect(port, "127.0.0.3"))
        assert b" 200 " in await other.request()
        assert b" 200 " in await early.request()  # open connections are unaffected
        late.close()
    # The throttling is logged once.
    messages = [record.getMessage() for record in caplog.records]
    assert [line for line in messages if "suspect" in line] == ["address_suspect address=127.0.0.2"]


@pytest.mark.parametrize(
    "new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)
def test_queued_connections_are_admitted_without_data_loss(rejections_max: int, new_loop: Any):
    async def all_are_answered() -> None:
        async with (
            listening(rejecting_handler, suspects_per_s=50) as (listener, port),
            raw_clients() as callers,
        ):
            # Each client sends the start of its request while queued, and the rest later.
            await cause_rejections(port, "127.0.0.2", rejections_max + 1)
            for _ in range(5):
                callers.append(caller := await RawClient.connect(port, "127.0.0.2"))
                await caller.send(GET[:10])
            await until(lambda: listener.held_back >= 2)
            for caller in callers:
                await caller.send(GET[10:])
            for caller in callers:
                assert b" 200 " in await caller.read()
            assert listener.held_back == 0

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(all_are_answered())


async def create_waiting_client(
    listener: Listener, port: int, callers: list[RawClient], rejections_max: int
) -> RawClient:
    """Return a queued client of a throttled address, after another one was admitted."""
    await cause_rejections(port, "127.0.0.2", rejections_max + 1)
    callers.append(first := await RawClient.connect(port, "127.0.0.2"))
    assert b" 200 " in await first.request()
    callers.append(second := await RawClient.connect(port, "127.0.0.2"))
    await second.send(GET)
    await until(lambda: listener.held_back == 1)
    return second


async def test_queued_connection_waits_at_most_the_header_timeout(rejections_max: int):
    limits = {"suspects_per_s": 0.001, "header_timeout_s": 0.2}
    async with listening(rejecting_handler, **limits) as (listener, port), raw_clients() as callers:
        second = await create_waiting_client(listener, port, callers, rejections_max)
        # The second argument of `get` is a time, not a default value.
        strikes = listener._throttle._strikes.get("127.0.0.2", 0.0)
        assert await second.read() == b""
        assert listener.held_back == 0
        # Waiting is not penalized.
        assert listener._throttle._strikes.get("127.0.0.2", 0.0) == strikes


def current_strikes(listener: Listener) -> float:
    """The strikes against the address from which test clients connect by default."""
    return listener._throttle._strikes.get("127.0.0.1", asyncio.get_running_loop().time())


@pytest.mark.parametrize("status", [400, 401, 413, 429])
async def test_rejections_and_forced_disconnects_count_toward_throttling(status: int):
    async def answer(_: web.Request) -> web.Response:
        return web.Response(status=status)

    async with (
        listening(answer, header_timeout_s=0.05) as (listener, port),
        raw_clients() as callers,
    ):
        callers.append(caller := await RawClient.connect(port))
        assert str(status).encode() in await caller.request()
        assert current_strikes(listener) == 1
        # A disconnect for an incomplete header is a second strike.
        callers.append(slow := await RawClient.connect(port))
        await slow.send(b"GET")
        assert await slow.read() == b""
        assert current_strikes(listener) == 2


@pytest.mark.parametrize("status", [200, 304, 403, 404, 409, 422, 503])
async def test_normal_responses_do_not_count_toward_throttling(status: int):
    async def answer(_: web.Request) -> web.Response:
        return web.Response(status=status)

    async with listening(answer) as (listener, port), raw_clients() as callers:
        callers.append(caller := await RawClient.connect(port))
        for _ in range(3):
            assert str(status).encode() in await caller.request()
        callers.append(last := await RawClient.connect(port))
        assert str(status).encode() in await last.request(GET[:-2] + b"Connection: close\r\n\r\n")
        assert len(listener._throttle._strikes) == 0
