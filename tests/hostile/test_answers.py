"""Clients that request large responses and read them slowly or not at all.

`ResponseBudget` limits the total size of the large bodies being sent, and disconnects a client that
does not read in time. Its `bytes` is the size in use. A body is large if it exceeds `LARGE_BYTES`.

`listening` runs the node's real HTTP listener with the given limits and a stub handler, and
`listener.count` is its number of open connections. A `RawClient` is a plain TCP socket, whose
`read` returns b"" once the server has closed it.
"""

import asyncio
from pathlib import Path

from aiohttp import web

from coordinator.api.http.body_limits import CHUNK_BYTES, LARGE_BYTES, ResponseBudget
from coordinator.api.http.problems import ApiError
from tests.hostile.callers import GET, RawClient, listening, raw_clients
from tests.waiting import until

SIZE = 8 << 20
SMALL_WINDOW = 4_096
"""A receive buffer so small that the server cannot finish sending unless the client reads."""


def memory_bytes() -> int:
    """The resident memory of this process, which runs the server too."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * 4096


def handler_for(budget: ResponseBudget, bodies: list[bytes]):
    """Return a handler that responds with each body in turn."""
    remaining = iter(bodies)

    async def answer(request: web.Request) -> web.StreamResponse:
        try:
            return budget.make_response(request, next(remaining), 200, {})
        except ApiError as refusal:
            return web.Response(status=refusal.kind.status)

    return answer


async def test_large_response_arrives_complete():
    body = bytes(range(256)) * (SIZE // 256)
    budget = ResponseBudget(bytes_max=SIZE, timeout_s=20.0)
    async with (
        listening(handler_for(budget, [body, b"small"])) as (_, port),
        raw_clients() as callers,
    ):
        callers.append(caller := await RawClient.connect(port))
        head, _, arrived = (await caller.request()).partition(b"\r\n\r\n")
        arrived += await caller.read_exactly(SIZE - len(arrived))
        assert arrived == body
        assert f"Content-Length: {SIZE}".encode() in head
        await until(lambda: budget.bytes == 0)
        assert (await caller.request()).endswith(b"small")  # the connection stays usable


async def test_stalled_readers_share_one_copy_of_the_body():
    body = bytes(SIZE)
    budget = ResponseBudget(bytes_max=SIZE, timeout_s=20.0)
    readers = 40
    async with (
        listening(handler_for(budget, [body] * readers)) as (_, port),
        raw_clients() as callers,
    ):
        before = memory_bytes()
        for _ in range(readers):
            callers.append(caller := await RawClient.connect(port, read_bytes=SMALL_WINDOW))
            await caller.send(GET)
        await until(lambda: sum(budget._readers.values()) == readers)
        assert budget.bytes == SIZE
        await asyncio.sleep(0.2)
        assert memory_bytes() - before < readers * SIZE / 4  # far below one copy per reader


async def test_stalled_reader_is_disconnected_and_its_memory_freed():
    budget = ResponseBudget(bytes_max=SIZE, timeout_s=0.2)
    async with (
        listening(handler_for(budget, [bytes(SIZE)])) as (listener, port),
        raw_clients() as callers,
    ):
        callers.append(caller := await RawClient.connect(port, read_bytes=SMALL_WINDOW))
        await caller.send(GET)
        await until(lambda: budget.bytes == SIZE)
        await until(lambda: listener.count == 0)
        assert budget.bytes == 0
        assert len(await caller.read_to_end()) < SIZE


async def test_slow_reader_is_disconnected():
    budget = ResponseBudget(bytes_max=SIZE, timeout_s=0.5)
    async with (
        listening(handler_for(budget, [bytes(SIZE)])) as (listener, port),
        raw_clients() as callers,
    ):
        callers.append(caller := await RawClient.connect(port, read_bytes=SMALL_WINDOW))
        await caller.send(GET)
        await until(lambda: listener.count == 1)

        async def is_cut_off() -> bool:
            await caller.read(512)
            return listener.count == 0

        await until(is_cut_off)


async def test_unread_small_responses_also_close_the_connection():
    async def answer(_: web.Request) -> web.Response:
        return web.Response(body=bytes(LARGE_BYTES))

    async with (
        listening(answer, answer_timeout_s=0.2) as (listener, port),
        raw_clients() as callers,
    ):
        callers.append(caller := await RawClient.connect(port, read_bytes=SMALL_WINDOW))
        # The budget does not count these responses, but together they fill the socket's buffers.
        await caller.send(GET * 60)
        await until(lambda: listener.count == 1)
        await until(lambda: listener.count == 0)


async def test_requests_are_rejected_while_the_response_budget_is_full():
    first, second, third = bytes(SIZE), bytes(SIZE), bytes(SIZE)
    budget = ResponseBudget(bytes_max=SIZE + LARGE_BYTES, timeout_s=20.0)
    # There is room for one body. The third request gets the same body object as the first.
    handler = handler_for(budget, [first, second, first, third])
    async with listening(handler) as (_, port), raw_clients() as callers:
        for _ in range(4):
            callers.append(await RawClient.connect(port, read_bytes=SMALL_WINDOW))
        await callers[0].send(GET)
        await until(lambda: budget.bytes == SIZE)
        assert b" 429 " in await callers[1].request()
        assert b" 200 " in await callers[2].request()  # a shared body counts only once
        callers[0].close()
        callers[2].close()
        await until(lambda: budget.bytes == 0)
        assert b" 200 " in await callers[3].request()


async def test_single_response_may_exceed_the_budget():
    budget = ResponseBudget(bytes_max=LARGE_BYTES, timeout_s=20.0)
    body = bytes(LARGE_BYTES + CHUNK_BYTES)
    async with listening(handler_for(budget, [body])) as (_, port), raw_clients() as callers:
        callers.append(caller := await RawClient.connect(port))
        assert b" 200 " in await caller.request()
