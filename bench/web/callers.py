"""A minimal HTTP client for the counter applications, and a check of the counts that they return.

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

from tests.rig.web_servers import WAIT_S

_CONTENT_LENGTH: Final = re.compile(rb"content-length: (\d+)")


class Response(msgspec.Struct):
    """The JSON body of a counter application's response."""

    worker: int
    """The PID of the process that ran the handler."""
    name: str = ""
    """The key that was counted."""
    count: int = 0


_decode: Final = msgspec.json.Decoder(Response).decode


class StatusError(Exception):
    """A response's status was not 200."""


class Caller:
    """One connection, with one request at a time."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader: Final = reader
        self._writer: Final = writer
        self.worker = 0
        """The PID of the process that accepted the connection."""

    @classmethod
    async def connect(cls, port: int) -> Self:
        """Connect to whichever worker accepts first."""
        caller = cls(*await asyncio.open_connection("127.0.0.1", port))
        caller.worker = (await caller._post("/worker")).worker
        return caller

    async def count(self, key: str) -> Response:
        """Increment a counter."""
        return await self._post(f"/count/{key}")

    def close(self) -> None:
        """Close the connection."""
        self._writer.close()

    async def _post(self, path: str) -> Response:
        request = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n"
        self._writer.write(request.encode())
        head = await self._reader.readuntil(b"\r\n\r\n")
        length = _CONTENT_LENGTH.search(head)
        if length is None or not head.startswith(b"HTTP/1.1 200"):
            raise StatusError(f"POST {path}: {head.splitlines()[0].decode()}")
        return _decode(await self._reader.readexactly(int(length[1])))


@contextlib.asynccontextmanager
async def connect_evenly(port: int, *, workers: int, count: int) -> AsyncIterator[list[Caller]]:
    """Open `count` connections, the same number to each worker process.

    One worker tends to accept every connection, so a worker is paused once it has its share.
    """
    connected: list[Caller] = []
    with contextlib.ExitStack() as connections:
        with contextlib.ExitStack() as pauses:
            async with asyncio.timeout(WAIT_S):
                while len(connected) < count:
                    caller = await Caller.connect(port)
                    connections.callback(caller.close)
                    connected.append(caller)
                    accepted = sum(other.worker == caller.worker for other in connected)
                    if accepted == count // workers:
                        os.kill(caller.worker, signal.SIGSTOP)
                        pauses.callback(os.kill, caller.worker, signal.SIGCONT)
        yield connected


def check_counts(responses: Iterable[Response]) -> None:
    """Raise unless each key's counts are 1, 2, 3 and so on, each exactly once."""
    counts = defaultdict(list)
    for response in responses:
        counts[response.name].append(response.count)
    for key, seen in counts.items():
        for expected, count in enumerate(sorted(seen), start=1):
            if count != expected:
                raise RuntimeError(f"key {key!r} returned count {count} instead of {expected}")
