"""Splits an encoded list or map into shorter ones, without decoding its entries.

The input must be well-formed. A part ends with the first entry that takes it beyond `part_bytes`.
"""

from collections.abc import Iterator
from typing import Final

import msgpack

_COMMAS_PER_PAUSE: Final = 2_000


def json_parts(encoded: bytes, part_bytes: int) -> Iterator[bytes]:
    """Split at commas that are outside all strings and nested values.

    While it searches for the end of a long entry, it yields empty parts, so the caller can pause.
    """
    opening, closing = encoded[:1], encoded[-1:]
    start = scanned = 1
    depth = commas = 0
    in_string = False
    while (comma := encoded.find(b",", max(start + part_bytes, scanned))) >= 0:
        unescaped = encoded[scanned:comma].replace(b"\\\\", b"__").replace(b'\\"', b"__")
        pieces = unescaped.split(b'"')  # alternately outside and inside a string
        outside = b"".join(pieces[in_string::2])
        depth += outside.count(b"{") + outside.count(b"[")
        depth -= outside.count(b"}") + outside.count(b"]")
        in_string ^= len(pieces) % 2 == 0
        scanned, commas = comma + 1, commas + 1
        if not depth and not in_string:
            yield opening + encoded[start:comma] + closing
            start = scanned
        elif commas % _COMMAS_PER_PAUSE == 0:
            yield opening + closing
    yield opening + encoded[start:]


def msgpack_parts(encoded: bytes, part_bytes: int, *, is_map: bool) -> Iterator[bytes]:
    """Split between entries, and give each part a header with their number."""
    reader, packer = msgpack.Unpacker(), msgpack.Packer()
    reader.feed(encoded)
    header = packer.pack_map_header if is_map else packer.pack_array_header
    left = reader.read_map_header() if is_map else reader.read_array_header()
    while left:
        start, count = reader.tell(), 0
        while count < left and reader.tell() - start <= part_bytes:
            reader.skip()
            if is_map:
                reader.skip()
            count += 1
        left -= count
        yield header(count) + encoded[start : reader.tell()]
