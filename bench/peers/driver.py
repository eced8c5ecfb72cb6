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


class Settings(msgspec.Struct, frozen=True):
    """The driver's settings."""

    system: Literal["etcd", "redis"]
    url: str
    executors: int
    loads: int
    seconds: float
    loads_every: int = 1
    """For Redis: one in this many heartbeats has loads. The others only renew the lease."""


class Counts(msgspec.Struct, frozen=True):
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
    result = bytearray()
    while value > 0x7F:
        result.append(value & 0x7F | 0x80)
        value >>= 7
    result.append(value)
    return bytes(result)


async def etcd(settings: Settings) -> list[Beat]:
    """Renew a lease and put the loads under it. etcd has no single call for both."""
    import grpc.aio

    channel = grpc.aio.insecure_channel(urlsplit(settings.url).netloc)
    grant = channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")
    put = channel.unary_unary("/etcdserverpb.KV/Put")
    alive = channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive")
    result = []
    for number in range(1, settings.executors + 1):
        await grant(field(1, TTL_S) + field(2, number))
        result.append(_etcd_beat(put, alive(), number, settings.loads))
    return result


def _etcd_beat(put: Any, stream: Any, number: int, loads: int) -> Beat:
    name = f"/executors/executor-{number}".encode()
    beats = 0

    async def beat() -> None:
        nonlocal beats
        beats += 1
        await stream.write(field(1, number))
        response = await stream.read()
        if field(3, TTL_S) not in response:
            raise RuntimeError(f"the lease of executor {number} expired")
        value = json.dumps(report(loads, beats)).encode()
        await put(field(1, name) + field(2, value) + field(3, number))

    return beat


# ------------------------------------------------------------------------- Redis, its own protocol


async def redis(settings: Settings) -> list[Beat]:
    """Set an expiring key and, when loads are due, their hash in the same round trip."""
    parts = urlsplit(settings.url)
    result = []
    for number in range(settings.executors):
        reader, writer = await asyncio.open_connection(parts.hostname, parts.port)
        result.append(_redis_beat(reader, writer, number, settings))
    return result


def command(*words: str) -> bytes:
    """Encode a Redis command."""
    encode = [word.encode() for word in words]
    return b"*%d\r\n" % len(encode) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in encode)


def _redis_beat(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, number: int, settings: Settings
) -> Beat:
    beats = number  # executors do not all report at once

    async def beat() -> None:
        nonlocal beats
        beats += 1
        commands = [command("SET", f"alive:{number}", str(beats), "EX", str(TTL_S))]
        if beats % settings.loads_every == 0:
            flat = [
                word for pair in report(settings.loads, beats).items() for word in map(str, pair)
            ]
            commands.append(command("HSET", f"loads:{number}", *flat))
        writer.write(b"".join(commands))
        for _ in commands:
            response = await reader.readline()
            if not response.startswith((b"+", b":")):
                raise RuntimeError(f"redis: {response!r}")

    return beat


# ------------------------------------------------------------------------- both


async def run(settings: Settings) -> Counts:
    """Send every executor's heartbeats in a closed loop for the configured time."""
    beats = await (etcd(settings) if settings.system == "etcd" else redis(settings))
    done = 0
    end = time.monotonic() + settings.seconds

    async def run(beat: Beat) -> None:
        nonlocal done
        while time.monotonic() < end:
            await beat()
            done += 1

    await asyncio.gather(*map(run, beats))
    return Counts(done, done / settings.seconds)


if __name__ == "__main__":
    counts = asyncio.run(run(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Settings)))
    print(msgspec.json.encode(counts).decode(), flush=True)
