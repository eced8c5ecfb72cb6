"""Simulates steady-state executors in one process: `python -m bench.fanout.executors FILE`.

Like the client kit, each sends periodic heartbeats and long-polls for its assignments. Uses raw
asyncio sockets on uvloop. Runs until stdin closes, then prints one JSON line.
"""

import asyncio
import random
import re
import sys
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec
import uvloop

from bench.api.driver import FIRST_SEQUENCE, Request, length_of, parts_of
from shard_coordinator._support.retry import poll_wait_s
from shard_coordinator.executor.assignments import POLL_WAIT_S

_RNG: Final = random.Random(1)
_CURSOR: Final = re.compile(rb'"cursor":"([^"]+)"')


class Executor(msgspec.Struct, frozen=True):
    """One executor's requests."""

    heartbeat: Request
    assignments: str
    """The URL path of its assignments."""


class Settings(msgspec.Struct, frozen=True):
    """The driver's settings."""

    url: str
    """The leader's address."""
    interval_s: float
    executors: list[Executor]


class Counts(msgspec.Struct):
    """The driver's results."""

    heartbeats: int = 0
    polls: int = 0
    failed: int = 0
    example: str = ""

    def check(self) -> None:
        """Raises RuntimeError if any request failed."""
        if self.failed:
            raise RuntimeError(f"{self.failed} requests failed: {self.example}")


class Connection(asyncio.Protocol):
    """An executor connection that reads each full response and schedules the next request."""

    def __init__(self, counts: Counts, host: str) -> None:
        self.counts = counts
        self.host = host
        self.transport: Any = None
        self._buffer = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        self.send()

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        head = self._buffer.find(b"\r\n\r\n")
        if head < 0 or len(self._buffer) < head + 4 + length_of(self._buffer, head):
            return
        response, self._buffer = self._buffer, b""
        if not response.startswith((b"HTTP/1.1 200 ", b"HTTP/1.1 304 ")):
            self.counts.failed += 1
            self.counts.example = self.counts.example or response[:400].decode(errors="replace")
        self.on_response(response)

    def send(self) -> None:
        """Send the next request."""
        raise NotImplementedError

    def on_response(self, response: bytes) -> None:
        """Handle a complete response."""
        raise NotImplementedError


class Heartbeats(Connection):
    """Heartbeats, one each interval."""

    def __init__(self, counts: Counts, host: str, request: Request, interval_s: float) -> None:
        super().__init__(counts, host)
        self._parts = parts_of(host, request)
        self._interval_s = interval_s
        self._sequence = FIRST_SEQUENCE
        self._due = asyncio.get_running_loop().time()

    def send(self) -> None:
        head, tail, number = self._parts
        self._sequence += 1
        self.transport.write(head + number(self._sequence) + tail)

    def on_response(self, response: bytes) -> None:  # noqa: ARG002 - the content is ignored
        self.counts.heartbeats += 1
        self._due += self._interval_s
        asyncio.get_running_loop().call_at(self._due, self.send)


class Polls(Connection):
    """Keeps a long poll open for the executor's assignments."""

    def __init__(self, counts: Counts, host: str, path: str) -> None:
        super().__init__(counts, host)
        self._path = path
        self._cursor = ""

    def send(self) -> None:
        wait_ms = 1e3 * poll_wait_s(POLL_WAIT_S, _RNG)
        after = f"&after={self._cursor}&wait={wait_ms:.0f}ms" if self._cursor else ""
        self.transport.write(
            f"GET {self._path}{after} HTTP/1.1\r\nHost: {self.host}\r\n\r\n".encode()
        )

    def on_response(self, response: bytes) -> None:
        self.counts.polls += 1
        match = _CURSOR.search(response)
        if match is not None:
            self._cursor = match[1].decode()
        self.send()


async def run(settings: Settings) -> Counts:
    """Run until stdin closes."""
    loop = asyncio.get_running_loop()
    counts = Counts()
    leader = urlsplit(settings.url)
    over = loop.run_in_executor(None, sys.stdin.read)
    # Spread heartbeats over the interval, as with independently started processes.
    pace_s = settings.interval_s / max(1, len(settings.executors))
    for executor in settings.executors:
        beats = partial(Heartbeats, counts, leader.netloc, executor.heartbeat, settings.interval_s)
        polls = partial(Polls, counts, leader.netloc, executor.assignments)
        await loop.create_connection(beats, leader.hostname or "", leader.port or 80)
        await loop.create_connection(polls, leader.hostname or "", leader.port or 80)
        await asyncio.sleep(pace_s)
    print("{}", flush=True)  # signals that all are connected
    await over
    return counts


if __name__ == "__main__":
    counts = uvloop.run(run(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Settings)))
    print(msgspec.json.encode(counts).decode(), flush=True)
