"""Runs many etcd routers in one process: `python -m bench.peers.routers FILE`.

A router watches all shard keys over its own JSON gateway connection.
Reporting works as in `bench.fanout.routers`.
"""

import asyncio
import re
import sys
import time
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec
import uvloop

from bench.api.driver import parts_of
from bench.fanout.routers import Fleet, Watch, report_until_stdin_ends
from bench.peers.etcd import watch

_REVISION: Final = re.compile(rb'"revision":"([0-9]+)"')


class EtcdRouter(asyncio.Protocol):
    """A router with one persistent watch."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._rest = b""

    def connection_made(self, transport: Any) -> None:
        before, after, _ = parts_of("etcd", watch(self._fleet.watch.path))
        transport.write(before + after)

    def data_received(self, data: bytes) -> None:
        *lines, self._rest = (self._rest + data).split(b"\n")
        for line in lines:
            if b'"events"' in line:
                match = _REVISION.search(line)
                if match is not None:
                    self._fleet.note(int(match[1]), len(line))
            elif b'"created":true' in line:
                self._fleet.waiting += 1
            elif line.startswith(b"HTTP/1.1 ") and b" 200 " not in line:
                self._fleet.refused += 1
                self._fleet.example = self._fleet.example or line.decode(errors="replace")


async def run(wanted: Watch) -> None:
    """Run until stdin closes."""
    fleet = Fleet(wanted)
    loop = asyncio.get_running_loop()

    async def connect(number: int) -> None:
        parts = urlsplit(wanted.urls[number % len(wanted.urls)])
        async with fleet.room:
            await loop.create_connection(
                lambda: EtcdRouter(fleet), parts.hostname or "", parts.port or 80
            )

    began = time.monotonic()
    await asyncio.gather(*map(connect, range(wanted.routers)))
    print(f"{wanted.routers} connected in {time.monotonic() - began:.1f} s", file=sys.stderr)
    await report_until_stdin_ends(fleet)


if __name__ == "__main__":
    uvloop.run(run(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Watch)))
