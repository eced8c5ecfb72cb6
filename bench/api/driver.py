"""A load generator process that repeats requests over many keep-alive connections.

`python -m bench.api.driver FILE`, with the fields of `Load`. Uses raw asyncio sockets on uvloop,
because a client library would cost more than the measured server. Prints one JSON line.
"""

import asyncio
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import msgspec
import uvloop

from tests.rig.results import percentile

FIRST_SEQUENCE = 1_000_000_000
"""Always ten digits or four bytes, so the length of a heartbeat is constant."""
LATENCIES_MAX = 200_000
_Number = Callable[[int], bytes]


JSON = "application/json"
MSGPACK = "application/msgpack"


class Request(msgspec.Struct, frozen=True):
    """A request template. A `sequence` field in the body is incremented on each send."""

    method: str
    path: str
    body: bytes = b""
    media: str = JSON
    """The media type of both request and response."""


class Load(msgspec.Struct, frozen=True):
    """Driver settings. Each connection cycles through its own list of requests."""

    url: str
    connections: list[list[Request]]
    seconds: float
    warm_up_s: float = 0.5
    first_sequence: int = FIRST_SEQUENCE


class LoadResult(msgspec.Struct, frozen=True):
    """The driver's results."""

    responses_per_s: float
    latency_p50_ms: float
    latency_p99_ms: float
    latency_p999_ms: float
    responses: int
    """Includes the warm-up, as the server's CPU time does."""
    failed: int
    last_sequence: int
    example: str = ""


class Run:
    """Counters shared by all connections."""

    def __init__(self, drive: Load, now: float) -> None:
        self.begin = now + drive.warm_up_s
        self.end = self.begin + drive.seconds
        self.sequence = drive.first_sequence
        self.responses = 0
        self.responses_in_time = 0
        self.failed = 0
        self.example = ""
        self.latencies: list[float] = []


class Caller(asyncio.Protocol):
    """A connection with one request in flight at a time."""

    def __init__(self, run: Run, host: str, requests: list[Request]) -> None:
        self._run = run
        self._parts = [parts_of(host, request) for request in requests]
        self._turn = 0
        self._buffer = b""
        self._sent_at = 0.0
        self._transport: asyncio.WriteTransport | None = None
        self.over: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport  # type: ignore[assignment] # uvloop does not subclass it
        self._send()

    def _send(self) -> None:
        head, tail, number = self._parts[self._turn]
        self._turn = (self._turn + 1) % len(self._parts)
        run = self._run
        data = head
        if tail:
            run.sequence += 1
            data = b"%b%b%b" % (head, number(run.sequence), tail)
        self._sent_at = time.perf_counter()
        if self._transport is not None:
            self._transport.write(data)

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer + data if self._buffer else data
        head = buffer.find(b"\r\n\r\n")
        if head < 0 or not _is_complete(buffer, head):
            self._buffer = buffer
            return
        self._buffer = b""
        now = time.perf_counter()
        run = self._run
        if buffer.startswith(b"HTTP/1.1 200 "):
            run.responses += 1
            if run.begin <= now < run.end:
                run.responses_in_time += 1
                if len(run.latencies) < LATENCIES_MAX:
                    run.latencies.append(now - self._sent_at)
        else:
            run.failed += 1
            run.example = run.example or buffer[:400].decode(errors="replace")
        if now < run.end and run.failed < 100:
            self._send()
        elif self._transport is not None:
            self._transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        if time.perf_counter() < self._run.end and self._run.failed < 100:
            self._run.failed += 1
            self._run.example = self._run.example or f"the connection ended: {exc}"
        if not self.over.done():
            self.over.set_result(None)


def _is_complete(buffer: bytes, head: int) -> bool:
    if buffer.find(b"\r\nTransfer-Encoding: chunked\r\n", 0, head + 2) >= 0:
        return buffer.endswith(b"\r\n0\r\n\r\n")  # etcd's gateway sends streams chunked
    return len(buffer) >= head + 4 + length_of(buffer, head)


def length_of(buffer: bytes, head: int) -> int:
    """Return the body length given by the header that ends at `head`."""
    at = buffer.find(b"Content-Length: ", 0, head)
    return int(buffer[at + 16 : buffer.find(b"\r\n", at)]) if at >= 0 else 0


def parts_of(host: str, request: Request) -> tuple[bytes, bytes, _Number]:
    """Return the bytes before and after the sequence number, and its encoder.

    The part after it is empty if the request has no sequence number.
    """
    lines = [f"{request.method} {request.path} HTTP/1.1", f"Host: {host}"]
    if request.media != JSON:
        lines.append(f"Accept: {request.media}")
    if request.body:
        lines += [f"Content-Type: {request.media}", f"Content-Length: {len(request.body)}"]
    whole = "\r\n".join([*lines, "", ""]).encode() + request.body
    number = _in_msgpack if request.media == MSGPACK else _in_json
    before, result, after = whole.partition(number(FIRST_SEQUENCE))
    return (before, after, number) if result else (whole, b"", number)


def _in_json(number: int) -> bytes:
    return b'"sequence":%d' % number


def _in_msgpack(number: int) -> bytes:
    return b"\xa8sequence\xce%b" % number.to_bytes(4, "big")


async def drive(task: Load) -> LoadResult:
    parts = urlsplit(task.url)
    host, port = parts.hostname or "", parts.port or 80
    loop = asyncio.get_running_loop()
    run = Run(task, time.perf_counter())
    callers = []
    for requests in task.connections:
        _, caller = await loop.create_connection(
            partial(Caller, run, f"{host}:{port}", requests), host, port
        )
        callers.append(caller)
    async with asyncio.timeout(task.warm_up_s + task.seconds + 5.0):
        await asyncio.gather(*[caller.over for caller in callers])
    latencies = sorted(run.latencies)
    return LoadResult(
        responses_per_s=run.responses_in_time / task.seconds,
        latency_p50_ms=percentile(latencies, 0.5) * 1e3,
        latency_p99_ms=percentile(latencies, 0.99) * 1e3,
        latency_p999_ms=percentile(latencies, 0.999) * 1e3,
        responses=run.responses,
        failed=run.failed,
        last_sequence=run.sequence,
        example=run.example,
    )


if __name__ == "__main__":
    result = uvloop.run(drive(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Load)))
    print(msgspec.json.encode(result).decode(), flush=True)
