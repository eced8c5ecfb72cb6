"""Runs thousands of long-polling routers in one process: `python -m bench.fanout.routers FILE`.

Uses raw asyncio sockets on uvloop, because a client library would cost more than the measured node.
Records arrival times by revision and prints one JSON report for each line on stdin. Times use the
monotonic clock, which all processes share.
"""

import asyncio
import random
import re
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec
import uvloop

CONNECTS_AT_ONCE: Final = 200
"""Concurrent connection attempts. A listen queue holds about 1,000."""
AGAIN_S: Final = 0.2
"""The mean delay before a disconnected router tries the next node."""
_CURSOR: Final = re.compile(rb'"cursor":"([^":]+:([0-9]+))"')
_LENGTH: Final = re.compile(rb"\r\ncontent-length: *([0-9]+)", re.IGNORECASE)


class Watch(msgspec.Struct, frozen=True):
    """The settings of this process."""

    urls: list[str]
    path: str
    cursor: str
    routers: int
    wait_s: int = 120


class Seen(msgspec.Struct):
    """Delivery statistics for one revision across this process's routers."""

    routers: int = 0
    bytes: int = 0
    first_at: float = 0.0
    last_at: float = 0.0


class Report(msgspec.Struct, frozen=True):
    """This process's report."""

    waiting: int
    """Routers whose poll is open now."""
    reconnects: int
    refused: int
    example: str
    seen: dict[int, Seen]


class Fleet:
    """State shared by all routers."""

    def __init__(self, watch: Watch) -> None:
        self.watch = watch
        self.rng = random.Random(watch.routers)
        self.room = asyncio.Semaphore(CONNECTS_AT_ONCE)
        self.waiting = 0
        self.reconnects = 0
        self.refused = 0
        self.example = ""
        self.seen: dict[int, Seen] = {}

    def note(self, revision: int, size: int) -> None:
        """Record that a router received a revision."""
        now = time.monotonic()
        seen = self.seen.get(revision)
        if seen is None:
            seen = self.seen[revision] = Seen(first_at=now)
        seen.routers += 1
        seen.bytes += size
        seen.last_at = now


class Router(asyncio.Protocol):
    """A connection with one open poll. Reconnects to another node if disconnected."""

    def __init__(self, fleet: Fleet, number: int, cursor: str) -> None:
        self._fleet = fleet
        self._number = number
        self._cursor = cursor
        self._buffer = b""
        self._is_waiting = False
        self._transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self._request()

    def _request(self) -> None:
        watch = self._fleet.watch
        self._transport.write(
            f"GET {watch.path}?after={self._cursor}&wait={watch.wait_s}s HTTP/1.1\r\n"
            f"Host: {self._transport.get_extra_info('peername')[0]}\r\n\r\n".encode()
        )
        self._is_waiting = True
        self._fleet.waiting += 1

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer + data if self._buffer else data
        head = buffer.find(b"\r\n\r\n")
        length = _LENGTH.search(buffer, 0, head) if head >= 0 else None
        if head < 0 or len(buffer) < head + 4 + (int(length[1]) if length else 0):
            self._buffer = buffer
            return
        self._buffer = b""
        self._stop_waiting()
        if buffer.startswith(b"HTTP/1.1 200 "):
            match = _CURSOR.search(buffer, head)
            if match is not None:
                self._cursor = match[1].decode()
                self._fleet.note(int(match[2]), len(buffer))
        elif not buffer.startswith(b"HTTP/1.1 304 "):
            self._fleet.refused += 1
            self._fleet.example = self._fleet.example or buffer[:300].decode(errors="replace")
            pause_s = AGAIN_S * 2 * self._fleet.rng.random()
            asyncio.get_running_loop().call_later(pause_s, self._transport.close)
            return
        self._request()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - asyncio's signature
        self._stop_waiting()
        self._fleet.reconnects += 1
        again = asyncio.get_running_loop().create_task(
            connect(self._fleet, self._number + 1, self._cursor, is_again=True)
        )
        _tasks.add(again)
        again.add_done_callback(_tasks.discard)

    def _stop_waiting(self) -> None:
        self._fleet.waiting -= self._is_waiting
        self._is_waiting = False


_tasks: set[asyncio.Task[None]] = set()


async def connect(fleet: Fleet, number: int, cursor: str, *, is_again: bool = False) -> None:
    """Connect one router, trying the next node on failure."""
    loop = asyncio.get_running_loop()
    urls = fleet.watch.urls
    while True:
        if is_again:
            await asyncio.sleep(AGAIN_S * 2 * fleet.rng.random())
        parts = urlsplit(urls[number % len(urls)])
        async with fleet.room:
            try:
                await loop.create_connection(
                    partial(Router, fleet, number, cursor), parts.hostname or "", parts.port or 80
                )
            except OSError:
                number += 1
                is_again = True
                continue
        return


async def report_until_stdin_ends(fleet: Fleet) -> None:
    """Print one JSON report per input line."""
    loop = asyncio.get_running_loop()
    while await loop.run_in_executor(None, sys.stdin.readline):
        report = Report(fleet.waiting, fleet.reconnects, fleet.refused, fleet.example, fleet.seen)
        print(msgspec.json.encode(report).decode(), flush=True)


async def run(watch: Watch) -> None:
    """Run until stdin closes."""
    fleet = Fleet(watch)
    opening = asyncio.gather(*[connect(fleet, one, watch.cursor) for one in range(watch.routers)])
    await report_until_stdin_ends(fleet)
    opening.cancel()


if __name__ == "__main__":
    uvloop.run(run(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Watch)))
