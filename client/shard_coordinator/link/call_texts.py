"""The texts that travel beside a call's request: its interceptors' metadata, and its trace.

Each has a limit of its own, so that a large trace fails no call.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

from shard_coordinator.link.call_frames import UNREADABLE, encode

TEXTS_BYTES_MAX: Final = 32 << 10

_decode: Final = msgspec.msgpack.Decoder(dict[str, str]).decode


def encode_texts(texts: Mapping[str, str]) -> bytes:
    """Raises TypeError or ValueError if they cannot be sent."""
    if not texts:
        return b""
    for name, value in texts.items():
        if not (isinstance(name, str) and isinstance(value, str)):
            raise TypeError(f"a call's metadata has only texts, but not at {name!r:.100}")
    # `str.__str__` gives the plain text of a subclass, which msgspec would refuse.
    data = encode({str.__str__(name): str.__str__(value) for name, value in texts.items()})
    if len(data) > TEXTS_BYTES_MAX:
        raise ValueError(f"a call's metadata has at most {TEXTS_BYTES_MAX} bytes, got {len(data)}")
    return data


def decode_texts(data: bytes) -> dict[str, str]:
    """Undo `encode_texts`. Unreadable texts count as none."""
    try:
        return _decode(data) if data else {}
    except UNREADABLE:
        return {}
