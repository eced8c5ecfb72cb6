"""Simulates steady-state executors in one process: `python -m bench.fanout.executors FILE`.

Like the client kit, each sends periodic heartbeats and long-polls for its assignments. Uses raw
asyncio sockets on uvloop. Runs until stdin closes, then prints one JSON line.
"""

import asyncio
import random
import re
import sys
from functools import partial
from itertools import cycle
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


class Live(msgspec.Struct, frozen=True):
    """The driver's settings."""

    url: str
    """The leader's address."""
    poll_urls: list[str]
    """The nodes to poll, assigned to executors round-robin."""
    interval_s: float
    executors: list[Executor]


class Lived(msgspec.Struct):
    """The driver's results."""

    heartbeats: int = 0
    polls: int = 0
    failed: int = 0
    example: str = ""

    def check(self) -> None:
        """Raises RuntimeError if any request failed."""
        if self.failed:
            raise RuntimeError(f"{self.failed} requests failed: {self.example}")


class Line(asyncio.Protocol):
    """An executor connection that reads each full response and schedules the next request."""

    def __init__(self, lived: Lived, host: str) -> None:
        self.lived = lived
        self.host = host
        self.transport: Any = None
        self._buffer = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        self.ask()

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        head = self._buffer.find(b"\r\n\r\n")
        if head < 0 or len(self._buffer) < head + 4 + length_of(self._buffer, head):
            return
        answer, self._buffer = self._buffer, b""
        if not answer.startswith((b"HTTP/1.1 200 ", b"HTTP/1.1 304 ")):
            self.lived.failed += 1
            self.lived.example = self.lived.example or answer[:400].decode(errors="replace")
        self.answered(answer)

    def ask(self) -> None:
        """Send the next request."""
        raise NotImplementedError

    def answered(self, answer: bytes) -> None:
        """Handle a complete response."""
        raise NotImplementedError


class Beats(Line):
    """Heartbeats, one each interval."""

    def __init__(self, lived: Lived, host: str, request: Request, interval_s: float) -> None:
        super().__init__(lived, host)
        self._parts = parts_of(host, request)
        self._interval_s = interval_s
        self._sequence = FIRST_SEQUENCE
        self._due = asyncio.get_running_loop().time()

    def ask(self) -> None:
        head, tail, number = self._parts
        self._sequence += 1
        self.transport.write(head + number(self._sequence) + tail)

    def answered(self, answer: bytes) -> None:  # noqa: ARG002 - the content is ignored
        self.lived.heartbeats += 1
        self._due += self._interval_s
        asyncio.get_running_loop().call_at(self._due, self.ask)


class Polls(Line):
    """Keeps a long poll open for the executor's assignments."""

    def __init__(self, lived: Lived, host: str, path: str) -> None:
        super().__init__(lived, host)
        self._path = path
        self._cursor = ""

    def ask(self) -> None:
        wait_ms = 1e3 * poll_wait_s(POLL_WAIT_S, _RNG)
        after = f"&after={self._cursor}&wait={wait_ms:.0f}ms" if self._cursor else ""
        self.transport.write(
            f"GET {self._path}{after} HTTP/1.1\r\nHost: {self.host}\r\n\r\n".encode()
        )

    def answered(self, answer: bytes) -> None:
        self.lived.polls += 1
        found = _CURSOR.search(answer)
        if found is not None:
            self._cursor = found[1].decode()
        self.ask()


async def run(live: Live) -> Lived:
    """Run until stdin closes."""
    loop = asyncio.get_running_loop()
    lived = Lived()
    leader = urlsplit(live.url)
    over = loop.run_in_executor(None, sys.stdin.read)
    # Spread heartbeats over the interval, as with independently started processes.
    pace_s = live.interval_s / max(1, len(live.executors))
    for executor, node in zip(live.executors, cycle(map(urlsplit, live.poll_urls))):
        beats = partial(Beats, lived, leader.netloc, executor.heartbeat, live.interval_s)
        polls = partial(Polls, lived, node.netloc, executor.assignments)
        await loop.create_connection(beats, leader.hostname or "", leader.port or 80)
        await loop.create_connection(polls, node.hostname or "", node.port or 80)
        await asyncio.sleep(pace_s)
    print("{}", flush=True)  # signals that all are connected
    await over
    return lived


if __name__ == "__main__":
    told = uvloop.run(run(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Live)))
    print(msgspec.json.encode(told).decode(), flush=True)
