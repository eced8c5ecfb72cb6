"""Clients that request large responses and read them slowly or not at all.

`ResponseBudget` limits the total size of the large bodies being sent, and disconnects a client that
does not read in time. Its `bytes` is the size in use. A body is large if it exceeds `LARGE_BYTES`.

`running_listener` runs the node's real HTTP listener with the given limits and a stub handler.
`listener.count` is its number of open connections. Each client is a plain TCP socket, whose `read`
returns b"" once the server has closed it.
"""

import asyncio
import resource
from pathlib import Path

from aiohttp import web

from coordinator.api.http.body_limits import CHUNK_BYTES, LARGE_BYTES, ResponseBudget
from coordinator.api.http.problems import ApiError
from tests.hostile.raw_clients import GET, running_listener
from tests.waiting import until

BODY_BYTES = 8 * 1024 * 1024
SMALL_BUFFER = 4_096
"""A receive buffer so small that the server cannot finish sending unless the client reads."""


def resident_memory_bytes() -> int:
    """The memory of this process, which runs the server too."""
    _total_pages, resident_pages, *_ = Path("/proc/self/statm").read_text().split()
    return int(resident_pages) * resource.getpagesize()


def handler_serving(budget: ResponseBudget, bodies: list[bytes]):
    """Return a handler that responds with each body in turn."""
    remaining = iter(bodies)

    async def respond(request: web.Request) -> web.StreamResponse:
        try:
            return budget.make_response(request, next(remaining), 200, {})
        except ApiError as refusal:
            return web.Response(status=refusal.kind.status)

    return respond


async def test_large_response_arrives_complete():
    body = bytes(range(256)) * (BODY_BYTES // 256)
    budget = ResponseBudget(bytes_max=BODY_BYTES, timeout_s=20.0)
    async with running_listener(handler_serving(budget, [body, b"small"])) as (_, clients):
        client = await clients.connect()
        head, _, arrived = (await client.request()).partition(b"\r\n\r\n")
        arrived += await client.read_exactly(BODY_BYTES - len(arrived))
        assert arrived == body
        assert f"Content-Length: {BODY_BYTES}".encode() in head
        await until(lambda: budget.bytes == 0)
        assert (await client.request()).endswith(b"small")  # the connection stays usable


async def test_stalled_readers_share_one_copy_of_the_body():
    body = bytes(BODY_BYTES)
    budget = ResponseBudget(bytes_max=BODY_BYTES, timeout_s=20.0)
    readers = 40
    async with running_listener(handler_serving(budget, [body] * readers)) as (_, clients):
        before = resident_memory_bytes()
        for _ in range(readers):
            client = await clients.connect(receive_buffer_bytes=SMALL_BUFFER)
            await client.send(GET)
        # Wait until the server is sending to every reader.
        await until(lambda: sum(budget._readers.values()) == readers)
        assert budget.bytes == BODY_BYTES
        await asyncio.sleep(0.2)  # time for the server to make any copies
        growth = resident_memory_bytes() - before
        assert growth < readers * BODY_BYTES / 4  # far below one copy per reader


async def test_stalled_reader_is_disconnected_and_its_memory_freed():
    budget = ResponseBudget(bytes_max=BODY_BYTES, timeout_s=0.2)
    async with running_listener(handler_serving(budget, [bytes(BODY_BYTES)])) as (
        listener,
        clients,
    ):
        client = await clients.connect(receive_buffer_bytes=SMALL_BUFFER)
        await client.send(GET)
        await until(lambda: budget.bytes == BODY_BYTES)
        await until(lambda: listener.count == 0)
        assert budget.bytes == 0
        assert len(await client.read_to_end()) < BODY_BYTES


async def test_slow_reader_is_disconnected():
    budget = ResponseBudget(bytes_max=BODY_BYTES, timeout_s=0.5)
    async with running_listener(handler_serving(budget, [bytes(BODY_BYTES)])) as (
        listener,
        clients,
    ):
        client = await clients.connect(receive_buffer_bytes=SMALL_BUFFER)
        await client.send(GET)
        await until(lambda: listener.count == 1)

        async def is_disconnected() -> bool:
            await client.read(512)
            return listener.count == 0

        await until(is_disconnected)


async def test_unread_small_responses_also_close_the_connection():
    async def respond(_: web.Request) -> web.Response:
        return web.Response(body=bytes(LARGE_BYTES))

    async with running_listener(respond, answer_timeout_s=0.2) as (listener, clients):
        client = await clients.connect(receive_buffer_bytes=SMALL_BUFFER)
        # The budget does not count these responses, but together they fill the socket's buffers.
        await client.send(GET * 60)
        await until(lambda: listener.count == 1)
        await until(lambda: listener.count == 0)


async def test_requests_are_rejected_while_the_response_budget_is_full():
    first, second, third = bytes(BODY_BYTES), bytes(BODY_BYTES), bytes(BODY_BYTES)
    budget = ResponseBudget(bytes_max=BODY_BYTES + LARGE_BYTES, timeout_s=20.0)
    # There is room for one body. The third request gets the same body object as the first.
    handler = handler_serving(budget, [first, second, first, third])
    async with running_listener(handler) as (_, clients):
        stalled, rejected, sharing, late = [
            await clients.connect(receive_buffer_bytes=SMALL_BUFFER) for _ in range(4)
        ]
        await stalled.send(GET)
        await until(lambda: budget.bytes == BODY_BYTES)
        assert b" 429 " in await rejected.request()
        assert b" 200 " in await sharing.request()  # a shared body counts only once
        stalled.close()
        sharing.close()
        await until(lambda: budget.bytes == 0)
        assert b" 200 " in await late.request()


async def test_single_response_may_exceed_the_budget():
    budget = ResponseBudget(bytes_max=LARGE_BYTES, timeout_s=20.0)
    body = bytes(LARGE_BYTES + CHUNK_BYTES)
    async with running_listener(handler_serving(budget, [body])) as (_, clients):
        client = await clients.connect()
        assert b" 200 " in await client.request()
