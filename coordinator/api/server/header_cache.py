"""Skips parsing a header that repeats the previous one on its connection.

An executor's heartbeat headers differ only in `Content-Length`, and parsing is a seventh of a
heartbeat's cost. This module only compares bytes: any other difference sends the request to
aiohttp's parser.
"""

from dataclasses import dataclass
from typing import Final, Self

from aiohttp import StreamReader
from aiohttp.http import RawRequestMessage
from msgspec import Struct

HEADER_BYTES_MAX: Final = 2 << 10
"""The largest header cached per connection. The kit's are about 300 bytes."""
READ_BYTES_MAX: Final = 64 << 10
"""The largest request matched. In a larger body, the parser may pause and buffer bytes."""
_LENGTH: Final = b"\r\ncontent-length: "


class RepeatedRequest(Struct, frozen=True, gc=False):
    """A request that skipped the parser. It stands in for the body's `StreamReader`."""

    data: bytes
    body_start: int

    def is_eof(self) -> bool:
        """Return True: the body is always complete."""
        return True

    def read_nowait(self) -> bytes:
        """Return the body."""
        return self.data[self.body_start :]


Payload = StreamReader | RepeatedRequest


@dataclass(frozen=True, slots=True)
class CachedHeader:
    """The bytes of a header before and after its `Content-Length` value."""

    message: RawRequestMessage
    """The parsed header. Its `Content-Length` is that of the original request."""
    prefix: bytes
    suffix: bytes

    @classmethod
    def from_read(cls, message: RawRequestMessage, data: bytes) -> Self | None:
        """Cache the header if `data` is exactly this request, otherwise return None.

        After extra bytes the parser may be inside the next request, and an apparent repetition
        could be part of that request.
        """
        line = f"{message.method} {message.path} HTTP/1.1".encode(errors="surrogateescape")
        header = b"\r\n".join([line, *map(b": ".join, message.raw_headers), b"", b""])
        start = header.lower().find(_LENGTH)
        if start < 0 or len(header) > HEADER_BYTES_MAX or not data.startswith(header):
            return None
        start += len(_LENGTH)
        cached = cls(message, header[:start], header[header.index(b"\r", start) :])
        return None if cached.match(data) is None else cached

    def match(self, data: bytes) -> RepeatedRequest | None:
        """Return the request if `data` is this header plus a body of exactly the stated length."""
        if not data.startswith(self.prefix) or len(data) > READ_BYTES_MAX:
            return None
        start = len(self.prefix)
        end = data.find(self.suffix, start)
        body_start = end + len(self.suffix)
        if (
            end < 0
            or body_start == len(data)
            or data[start:end] != b"%d" % (len(data) - body_start)
        ):
            return None
        return RepeatedRequest(data, body_start)
