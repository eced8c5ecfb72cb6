"""Runs all hostile clients concurrently in one process.

The abuse benchmark, `__main__.py`, runs this against its own local cluster, and measures how well
legitimate executors are served meanwhile.

Run it as `python -m tests.hostile.abuse.attackers FILE`, where FILE holds an `AttackConfig`. Prints
the outcomes as one JSON line. Each kind uses its own loopback address, as it would on a network.
"""

import asyncio
import contextlib
import json
import resource
import ssl
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import msgspec
import uvloop

from tests.rig.cpu import lower_priority

NICENESS: Final = 10
"""Remote attackers would not take CPU from the node or the executors, so these run at low priority.
The counted outcomes show that they still get enough CPU."""
CHUNK: Final = b"10000\r\n" + b"a" * 65_536 + b"\r\n"
"""64 KiB of a request body in HTTP's chunked encoding, which begins with the size in hex."""
CHUNKS: Final = 32
"""An oversized body has 2 MiB, against the node's limit of 64 KiB for that request."""
PAUSE_S: Final = 1.0
"""The time between two connections of one attacker."""
RAMP_S: Final = 2.0
"""Each kind connects over this period, to avoid overflowing the kernel's SYN queue."""

Attack = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[str]]
"""Misbehaves on one connection, and returns the outcome: an HTTP status or "cut_off"."""


class AttackConfig(msgspec.Struct, frozen=True):
    """The duration and the number of attackers of each kind."""

    port: int
    namespace: str
    seconds: float
    slow_headers: int
    """Clients that send a header one byte at a time."""
    slow_bodies: int
    """Clients that send a body one byte at a time."""
    oversized: int
    """Clients that send too large a body."""
    waiters: int
    """Clients that hold long polls."""
    unread: int
    """Clients that never read their responses."""
    ca: str = ""
    """The CA file for the API's certificate; empty without TLS."""


class Attackers:
    """Runs every kind of attacker until the deadline."""

    def __init__(self, config: AttackConfig) -> None:
        self.config = config
        self.outcomes: Counter[str] = Counter()
        """Counts by kind and outcome, such as `waiter_cut_off`. The outcome `until_the_end` means
        that the connection was still open at the deadline."""
        self._ends_at = time.monotonic() + config.seconds
        self._path = f"/v1/namespaces/{config.namespace}"
        self._host = f"{'localhost' if config.ca else '127.0.0.1'}:{config.port}"
        self._tls = ssl.create_default_context(cafile=config.ca) if config.ca else None

    async def run(self) -> None:
        config = self.config
        await asyncio.gather(
            self._run_kind(config.slow_headers, "127.0.1.1", self._slow_header),
            self._run_kind(config.slow_bodies, "127.0.1.2", self._slow_body),
            self._run_kind(config.oversized, "127.0.1.3", self._oversized),
            self._run_kind(config.waiters, "127.0.1.4", self._waiter),
            self._run_kind(config.unread, "127.0.1.5", self._unread),
        )

    async def _run_kind(
        self,
        count: int,
        source: str,
        attack: Attack,
    ) -> None:
        """Run `count` attackers of one kind from the address `source`, and count the outcomes."""

        async def repeat_until_deadline(number: int) -> None:
            await asyncio.sleep(RAMP_S * number / count)
            while time.monotonic() < self._ends_at:
                name = attack.__name__.strip("_")
                try:
                    async with asyncio.timeout(self._left_s()):
                        outcome = await self._attack_once(source, attack)
                except TimeoutError:
                    outcome = "until_the_end"
                self.outcomes[f"{name}_{outcome}"] += 1
                await asyncio.sleep(min(PAUSE_S, self._left_s()))

        await asyncio.gather(*[repeat_until_deadline(number) for number in range(count)])

    def _left_s(self) -> float:
        return max(0.0, self._ends_at - time.monotonic())

    async def _attack_once(
        self,
        source: str,
        attack: Attack,
    ) -> str:
        """Attack over one new connection. Return the HTTP status, or "cut_off"."""
        writer = None
        try:
            reader, writer = await asyncio.open_connection(
                "127.0.0.1",
                self.config.port,
                local_addr=(source, 0),
                ssl=self._tls,
                server_hostname="localhost" if self._tls else None,
            )
            return await attack(reader, writer)
        except OSError, EOFError, RuntimeError:  # uvloop raises RuntimeError once closed
            return "cut_off"
        finally:
            if writer is not None:
                writer.transport.abort()

    async def _slow_header(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> str:
        writer.write(f"GET {self._path} HTTP/1.1\r\nHost: {self._host}\r\nA: ".encode())
        return await self._trickle(reader, writer)

    async def _slow_body(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> str:
        writer.write(
            f"POST {self._path}/executors/evil/heartbeat HTTP/1.1\r\nHost: {self._host}\r\n"
            "Content-Type: application/json\r\nContent-Length: 1000000\r\n\r\n{".encode()
        )
        return await self._trickle(reader, writer)

    @staticmethod
    async def _trickle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> str:
        """Send single bytes slowly until the server responds."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0.5):
                    return _status(await reader.readline())
            writer.write(b"a")

    async def _oversized(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> str:
        writer.write(
            f"POST {self._path}/executors/evil/cordon HTTP/1.1\r\nHost: {self._host}\r\n"
            "Content-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n".encode()
        )
        reading = asyncio.ensure_future(reader.readline())
        try:
            for _ in range(CHUNKS):
                writer.write(CHUNK)
                await writer.drain()
                if reading.done():
                    break
            return _status(await reading)
        finally:
            reading.cancel()

    async def _waiter(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> str:
        """Hold a long poll with the latest cursor."""
        writer.write(f"GET {self._path} HTTP/1.1\r\nHost: {self._host}\r\n\r\n".encode())
        head = await reader.readuntil(b"\r\n\r\n")
        if b" 200 " not in head.partition(b"\r\n")[0]:
            return _status(head)
        size = int(head.lower().partition(b"content-length:")[2].split()[0])
        cursor = json.loads(await reader.readexactly(size))["cursor"]
        path = f"{self._path}/routing?after={cursor}&wait=300s"
        writer.write(f"GET {path} HTTP/1.1\r\nHost: {self._host}\r\n\r\n".encode())
        return _status(await reader.readline())

    async def _unread(self, _: asyncio.StreamReader, writer: asyncio.StreamWriter) -> str:
        """Request the full routing table 20 times, and never read the responses."""
        writer.transport.pause_reading()  # type: ignore[attr-defined]  # it is a read transport, too
        writer.write(
            f"GET {self._path}/routing HTTP/1.1\r\nHost: {self._host}\r\n\r\n".encode() * 20
        )
        while True:  # without reading, only a write detects the disconnect
            await asyncio.sleep(0.5)
            writer.write(b"G")
            await writer.drain()


def _status(line: bytes) -> str:
    return line.split()[1].decode() if line.startswith(b"HTTP/") else "cut_off"


def main(path: str) -> int:
    lower_priority(NICENESS)
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    attackers = Attackers(msgspec.json.decode(Path(path).read_bytes(), type=AttackConfig))
    uvloop.run(attackers.run())
    print(json.dumps(attackers.outcomes))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
