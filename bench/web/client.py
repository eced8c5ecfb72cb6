"""A minimal HTTP and WebSocket client, and a check of the counts that the applications return.

It uses plain sockets, to leave the CPU to the servers under test.
"""

import asyncio
import contextlib
import os
import re
import signal
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable
from typing import Final, Self

import msgspec

from tests.rig.owner_proxy import RECEIVER_HEADER
from tests.rig.web_servers import WAIT_S

_CONTENT_LENGTH: Final = re.compile(rb"content-length: (\d+)")
_RECEIVER: Final = re.compile(rf"{RECEIVER_HEADER}: (\d+)".encode())
_UPGRADE: Final = (
    "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
)
_TEXT_FRAME: Final = 0x81
_CLOSE_FRAME: Final = 0x88
_IS_MASKED: Final = 0x80
_SERVICE_RESTART: Final = (1012).to_bytes(2)


class CounterResponse(msgspec.Struct):
    """The JSON body of a counter application's response. `/worker` returns only the PID."""

    worker_pid: int = msgspec.field(name="worker")
    """The process that ran the handler."""
    key: str = msgspec.field(name="name", default="")
    count: int = 0


_decode: Final = msgspec.json.Decoder(CounterResponse).decode


class StatusError(Exception):
    """A response's status was not 200."""


class KeyMovedError(Exception):
    """The server closed a WebSocket with 1012, which asks the client to reconnect."""


class CounterClient:
    """One connection to an application, with one request at a time."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader: Final = reader
        self._writer: Final = writer
        self.worker_pid = 0
        """The process that received the last request. It may forward requests to another."""

    @classmethod
    async def connect(cls, port: int) -> Self:
        """Connect to whichever worker accepts first, and request its PID."""
        client = cls(*await asyncio.open_connection("127.0.0.1", port))
        client.worker_pid = (await client._post("/worker")).worker_pid
        return client

    async def increment(self, key: str) -> CounterResponse:
        """Increment a key's counter."""
        return await self._post(f"/count/{key}")

    async def check(self, key: str) -> CounterResponse:
        """Read a key's counter with a POST."""
        return await self._post(f"/count/{key}/check")

    async def call(self, method: str, path: str) -> bytes:
        """Send a request without a body, and return the body of its response."""
        head = await self._request(f"{method} {path}", "Content-Length: 0\r\n", b"200")
        (length,) = _CONTENT_LENGTH.findall(head)
        return await self._reader.readexactly(int(length))

    async def open_websocket(self, path: str) -> None:
        """Turn the connection into a WebSocket, for messages of up to 125 bytes."""
        await self._request(f"GET {path}", _UPGRADE, b"101")

    def send_message(self, text: bytes) -> None:
        """Send a text message. Its mask is zero, which leaves it unchanged."""
        self._writer.write(bytes([_TEXT_FRAME, _IS_MASKED | len(text), 0, 0, 0, 0]) + text)

    async def receive_message(self) -> bytes:
        """Return the next text message. Pings are ignored."""
        while True:
            kind, length = await self._reader.readexactly(2)
            payload = await self._reader.readexactly(length)
            if kind == _TEXT_FRAME:
                return payload
            if kind == _CLOSE_FRAME:
                if payload.startswith(_SERVICE_RESTART):
                    raise KeyMovedError
                raise ConnectionError(f"the WebSocket closed with {int.from_bytes(payload[:2])}")

    def close(self) -> None:
        """Close the connection."""
        self._writer.close()

    async def _post(self, path: str) -> CounterResponse:
        return _decode(await self.call("POST", path))

    async def _request(self, line: str, headers: str, status: bytes) -> bytes:
        """Send a request without a body, and return the head of its response."""
        self._writer.write(f"{line} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n".encode())
        head = await self._reader.readuntil(b"\r\n\r\n")
        if not head.startswith(b"HTTP/1.1 " + status):
            raise StatusError(f"{line}: {head.splitlines()[0].decode()}")
        if receiver := _RECEIVER.search(head):
            self.worker_pid = int(receiver[1])
        return head


@contextlib.asynccontextmanager
async def connect_evenly(
    port: int, *, workers: int, count: int
) -> AsyncIterator[list[CounterClient]]:
    """Open `count` connections, the same number to each worker process.

    One worker tends to accept every connection, so a worker is paused once it has its share.
    """
    connected: list[CounterClient] = []
    with contextlib.ExitStack() as connections:
        with contextlib.ExitStack() as paused_workers:  # resumes them on exit
            async with asyncio.timeout(WAIT_S):
                while len(connected) < count:
                    client = await CounterClient.connect(port)
                    connections.callback(client.close)
                    connected.append(client)
                    accepted = sum(other.worker_pid == client.worker_pid for other in connected)
                    if accepted == count // workers:
                        os.kill(client.worker_pid, signal.SIGSTOP)
                        paused_workers.callback(os.kill, client.worker_pid, signal.SIGCONT)
        yield connected


@contextlib.asynccontextmanager
async def connect_to_proxy(port: int, *, count: int) -> AsyncIterator[list[CounterClient]]:
    """Open `count` connections to a proxy, which picks a worker for each request."""
    with contextlib.ExitStack() as connections:
        yield [
            connections.enter_context(contextlib.closing(await CounterClient.connect(port)))
            for _ in range(count)
        ]


def require_consecutive_counts(responses: Iterable[CounterResponse]) -> None:
    """Raise unless each key's counts are 1, 2, 3 and so on, each exactly once.

    A repeated or missing count means two owners, a request that ran twice, or lost state.
    """
    counts = defaultdict(list)
    for response in responses:
        counts[response.key].append(response.count)
    for key, seen in counts.items():
        for expected, count in enumerate(sorted(seen), start=1):
            if count != expected:
                raise RuntimeError(f"key {key!r} returned count {count} instead of {expected}")
