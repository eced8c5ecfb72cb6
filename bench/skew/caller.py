"""Sends the drawn requests to a site at their times, whether or not earlier ones are answered."""

import asyncio
import contextlib
import itertools
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

import aiohttp

from bench.skew.scenes import Request, Scene
from bench.skew.score import Response

RECONNECT_S: Final = 0.1

Send = Callable[[Request], Awaitable[str | None]]
"""Returns the worker that answered, or None if the request failed."""


class Calls(NamedTuple):
    responses: list[Response]
    lag_s: float
    """The longest time by which a request was sent late."""


class Room:
    """The one member of a room. It reconnects, and repeats the messages that have no answer."""

    def __init__(self) -> None:
        self._numbers: Final = itertools.count()
        self._unanswered: Final[dict[int, tuple[str, asyncio.Future[str]]]] = {}
        self._socket: aiohttp.ClientWebSocketResponse | None = None

    async def stay_connected(self, http: aiohttp.ClientSession, url: str) -> None:
        while True:
            with contextlib.suppress(aiohttp.ClientError, ConnectionError):
                self._socket = socket = await http.ws_connect(url)
                for text, _ in list(self._unanswered.values()):
                    await socket.send_str(text)
                async for message in socket:
                    if message.type is aiohttp.WSMsgType.TEXT:
                        self._take_answer(*message.data.split())
            self._socket = None
            await asyncio.sleep(RECONNECT_S)

    async def send(self, cost_s: float) -> str:
        number = next(self._numbers)
        text, answer = f"{number} {cost_s:.4f}", asyncio.Future[str]()
        self._unanswered[number] = text, answer
        try:
            if self._socket is not None:
                with contextlib.suppress(aiohttp.ClientError, ConnectionError):
                    await self._socket.send_str(text)
            return await answer
        finally:
            del self._unanswered[number]

    def _take_answer(self, number: str, worker: str) -> None:
        _, answer = self._unanswered.get(int(number), ("", None))
        if answer is not None and not answer.done():
            answer.set_result(worker)


async def call_site(url: str, scene: Scene, requests: Sequence[Request], zero_at: float) -> Calls:
    """Play `requests`, whose time 0 is `zero_at` on the monotonic clock."""
    rooms: dict[str, Room] = {}
    connections: list[asyncio.Task[None]] = []

    async def post(request: Request) -> str | None:
        try:
            async with http.post(f"{url}/keys/{request.key}?cost_s={request.cost_s:.4f}") as reply:
                return await reply.text() if reply.status == 200 else None
        except aiohttp.ClientError:
            return None

    async def send_message(request: Request) -> str:
        if request.key not in rooms:
            room = rooms[request.key] = Room()
            connection = room.stay_connected(http, f"{url}/keys/{request.key}")
            connections.append(tasks.create_task(connection))
        return await rooms[request.key].send(request.cost_s)

    connector = aiohttp.TCPConnector(limit=0)  # never queue requests in the caller
    async with aiohttp.ClientSession(connector=connector) as http, asyncio.TaskGroup() as tasks:
        send = send_message if scene.bottleneck == "socket" else post
        calls = await send_on_schedule(send, requests, zero_at, scene.timeout_s)
        for task in connections:
            task.cancel()
    return calls


async def send_on_schedule(
    send: Send, requests: Sequence[Request], zero_at: float, timeout_s: float
) -> Calls:
    responses, lag_s = [], 0.0

    async def call(request: Request) -> None:
        nonlocal lag_s
        due_at, worker = zero_at + request.due_s, None
        if request.due_s >= 0:
            lag_s = max(lag_s, time.monotonic() - due_at)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                worker = await send(request)
        responses.append(Response(request, time.monotonic() - due_at, worker))

    async with asyncio.TaskGroup() as tasks:
        for request in requests:
            await asyncio.sleep(zero_at + request.due_s - time.monotonic())
            tasks.create_task(call(request))
    return Calls(responses, lag_s)
