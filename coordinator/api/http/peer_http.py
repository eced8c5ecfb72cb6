"""Sends one HTTP request over a stream of the peer link.

It uses HTTP/1.0, so a response is never chunked: it has a length or ends with the stream.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Final, NamedTuple

from multidict import CIMultiDict

from coordinator.consensus import Multiplexer

SERVICE: Final = "http"
HOST: Final = "localhost"
"""The `Host` header, which every node accepts."""
_READ_BYTES: Final = 64 << 10


class LeaderResponse(NamedTuple):
    """A response whose body has not been read yet."""

    status: int
    headers: Mapping[str, str]
    length: int | None
    chunks: AsyncIterator[bytes]


@asynccontextmanager
async def exchange(
    streams: Multiplexer, method: str, target: str, headers: Mapping[str, str], body: bytes
) -> AsyncIterator[LeaderResponse]:
    """Yield the response. Leaving early cancels the request on the leader.

    Raises ConnectionRefusedError if the leader did not see the request, and otherwise
    ConnectionError or EOFError.
    """
    lines = [f"{method} {target} HTTP/1.0", f"Host: {HOST}", f"Content-Length: {len(body)}"]
    lines += [f"{name}: {value}" for name, value in headers.items()]
    reader = asyncio.StreamReader(_READ_BYTES)
    stream = streams.open(SERVICE, asyncio.StreamReaderProtocol(reader))
    try:
        stream.write("\r\n".join([*lines, "", ""]).encode(errors="surrogateescape"))
        stream.write(body)
        head = (await reader.readuntil(b"\r\n\r\n")).decode(errors="surrogateescape")
        status_line, *fields = head.rstrip("\r\n").split("\r\n")
        received = CIMultiDict(field.partition(": ")[::2] for field in fields)
        length = int(received["Content-Length"]) if "Content-Length" in received else None
        chunks = _read_body(reader, 0 if method == "HEAD" else length)
        yield LeaderResponse(int(status_line.split(" ")[1]), received, length, chunks)
    finally:
        stream.abort()


async def _read_body(reader: asyncio.StreamReader, length: int | None) -> AsyncIterator[bytes]:
    if length is None:
        while chunk := await reader.read(_READ_BYTES):
            yield chunk
    else:
        for start in range(0, length, _READ_BYTES):
            yield await reader.readexactly(min(_READ_BYTES, length - start))
