"""Sends executor heartbeats to etcd or Redis: `python -m bench.peers.driver FILE`.

Does what a coordinator built on them would, over each one's fastest interface, with one heartbeat
in flight per executor. Prints one JSON line.
"""

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final, Literal
from urllib.parse import urlsplit

import msgspec

TTL_S: Final = 60
"""Long enough not to expire on a busy machine."""


class Keep(msgspec.Struct, frozen=True):
    """The driver's settings."""

    system: Literal["etcd", "redis"]
    url: str
    executors: int
    loads: int
    seconds: float
    loads_every: int = 1
    """For Redis: one in this many heartbeats has loads. The others only renew the lease."""


class Kept(msgspec.Struct, frozen=True):
    """The driver's results."""

    beats: int
    beats_per_s: float


Beat = Callable[[], Awaitable[None]]


def report(loads: int, beat: int) -> dict[str, float]:
    """Return the loads for one heartbeat."""
    return {str(number): round((number * 7 + beat) % 97 / 97, 4) for number in range(loads)}


# ------------------------------------------------------------------------- etcd, by gRPC


def field(number: int, value: int | bytes) -> bytes:
    """Encode an integer or bytes as a protobuf field."""
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    return varint(number << 3 | 2) + varint(len(value)) + value


def varint(value: int) -> bytes:
    """Encode a protobuf varint."""
    found = bytearray()
    while value > 0x7F:
        found.append(value & 0x7F | 0x80)
        value >>= 7
    found.append(value)
    return bytes(found)


async def etcd(keep: Keep) -> list[Beat]:
    """Renew a lease and put the loads under it. etcd has no single call for both."""
    import grpc.aio

    channel = grpc.aio.insecure_channel(urlsplit(keep.url).netloc)
    grant = channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")
    put = channel.unary_unary("/etcdserverpb.KV/Put")
    alive = channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive")
    found = []
    for number in range(1, keep.executors + 1):
        await grant(field(1, TTL_S) + field(2, number))
        found.append(_etcd_beat(put, alive(), number, keep.loads))
    return found


def _etcd_beat(put: Any, stream: Any, number: int, loads: int) -> Beat:
    name = f"/executors/executor-{number}".encode()
    beats = 0

    async def beat() -> None:
        nonlocal beats
        beats += 1
        await stream.write(field(1, number))
        answer = await stream.read()
        if field(3, TTL_S) not in answer:
            raise RuntimeError(f"the lease of executor {number} expired")
        value = json.dumps(report(loads, beats)).encode()
        await put(field(1, name) + field(2, value) + field(3, number))

    return beat


# ------------------------------------------------------------------------- Redis, its own protocol


async def redis(keep: Keep) -> list[Beat]:
    """Set an expiring key and, when loads are due, their hash in the same round trip."""
    parts = urlsplit(keep.url)
    found = []
    for number in range(keep.executors):
        reader, writer = await asyncio.open_connection(parts.hostname, parts.port)
        found.append(_redis_beat(reader, writer, number, keep))
    return found


def command(*words: str) -> bytes:
    """Encode a Redis command."""
    coded = [word.encode() for word in words]
    return b"*%d\r\n" % len(coded) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in coded)


def _redis_beat(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, number: int, keep: Keep
) -> Beat:
    beats = number  # executors do not all report at once

    async def beat() -> None:
        nonlocal beats
        beats += 1
        commands = [command("SET", f"alive:{number}", str(beats), "EX", str(TTL_S))]
        if beats % keep.loads_every == 0:
            flat = [word for pair in report(keep.loads, beats).items() for word in map(str, pair)]
            commands.append(command("HSET", f"loads:{number}", *flat))
        writer.write(b"".join(commands))
        for _ in commands:
            answer = await reader.readline()
            if not answer.startswith((b"+", b":")):
                raise RuntimeError(f"redis: {answer!r}")

    return beat


# ------------------------------------------------------------------------- both


async def run(keep: Keep) -> Kept:
    """Send every executor's heartbeats in a closed loop for the configured time."""
    beats = await (etcd(keep) if keep.system == "etcd" else redis(keep))
    done = 0
    end = time.monotonic() + keep.seconds

    async def go(beat: Beat) -> None:
        nonlocal done
        while time.monotonic() < end:
            await beat()
            done += 1

    await asyncio.gather(*map(go, beats))
    return Kept(done, done / keep.seconds)


if __name__ == "__main__":
    told = asyncio.run(run(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Keep)))
    print(msgspec.json.encode(told).decode(), flush=True)
