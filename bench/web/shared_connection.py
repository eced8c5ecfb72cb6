"""A minimal Redis client, which shows what a counter costs without a general client library."""

import asyncio
from collections import deque
from typing import Final, cast

from bench.baselines.redis import encode_command


class SharedConnection(asyncio.Protocol):
    """Sends the `INCR`s of all requests on one connection. It has no timeouts or reconnection.

    The commands of one iteration of the event loop are written together.
    """

    _transport: asyncio.Transport

    def __init__(self) -> None:
        self._loop: Final = asyncio.get_running_loop()
        self._unsent: Final[list[bytes]] = []
        self._waiters: Final[deque[asyncio.Future[bytes]]] = deque()  # Redis replies in order
        self._partial_reply = b""

    async def incr(self, key: str) -> int:
        """Increment an ASCII key, and return its new value."""
        if self._transport.is_closing():
            raise ConnectionError("the connection to Redis is closed")
        if not self._unsent:
            self._loop.call_soon(self._flush)
        self._unsent.append(encode_command("INCR", key))
        self._waiters.append(waiter := self._loop.create_future())
        reply = await waiter
        if not reply.startswith(b":"):
            raise RuntimeError(f"INCR {key}: {reply!r}")
        return int(reply[1:])

    def _flush(self) -> None:
        if not self._transport.is_closing():
            self._transport.write(b"".join(self._unsent))
        self._unsent.clear()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        *replies, self._partial_reply = (self._partial_reply + data).split(b"\r\n")
        for reply in replies:
            self._resolve(reply)

    def connection_lost(self, exc: Exception | None) -> None:
        while self._waiters:
            self._resolve(f"-the connection was lost: {exc}".encode())

    def _resolve(self, reply: bytes) -> None:
        if not (waiter := self._waiters.popleft()).cancelled():
            waiter.set_result(reply)
