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


class CounterResponse(msgspec.Struct):
    """The JSON body of a counter application's response. `/worker` returns only the PID."""

    worker_pid: int = msgspec.field(name="worker")
    """The process that ran the handler."""
    key: str = msgspec.field(name="name", default="")
    count: int = 0


_decode: Final = msgspec.json.Decoder(CounterResponse).decode


class StatusError(Exception):
    """A response's status was not 200."""


class CounterClient:
    """One connection to a counter application, with one request at a time."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader: Final = reader
        self._writer: Final = writer
        self.worker_pid = 0
        """The process that accepted the connection. It may forward requests to another."""

    @classmethod
    async def connect(cls, port: int) -> Self:
        """Connect to whichever worker accepts first, and request its PID."""
        client = cls(*await asyncio.open_connection("127.0.0.1", port))
        client.worker_pid = (await client._post("/worker")).worker_pid
        return client

    async def increment(self, key: str) -> CounterResponse:
        """Increment a key's counter."""
        return await self._post(f"/count/{key}")

    def close(self) -> None:
        """Close the connection."""
        self._writer.close()

    async def _post(self, path: str) -> CounterResponse:
        request = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n"
        self._writer.write(request.encode())
        head = await self._reader.readuntil(b"\r\n\r\n")
        length = _CONTENT_LENGTH.search(head)
        if length is None or not head.startswith(b"HTTP/1.1 200"):
            raise StatusError(f"POST {path}: {head.splitlines()[0].decode()}")
        return _decode(await self._reader.readexactly(int(length[1])))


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
