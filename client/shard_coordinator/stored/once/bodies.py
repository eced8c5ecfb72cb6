"""Gives the bodies of messages and receipts the protection that their store's values have.

A body is a JSON object whose `v` is its version. A reader ignores the fields that it does not know,
and waits at a version that it does not know. So a later release can add a trace, for example.

    {"v": 1, "request": ...}                        a message; see `message_values.py`
    {"v": 1, "outcome": 0, "answer": "...", ...}    a receipt; see `executor/calls/repeats.py`
    {"v": 1, "encoded": ...}                        what `encode` gave for {"body": either, as text}
    {"v": 1, "protected": "..."}                    the same for `protect`, in Base64

A store's `encode` may encrypt, so a body must pass through it. But it may also accept only the
store's own kind of value. To store the body in the clear then could leak what the program hides.
So it must say what to do, with `protect`.
"""

import base64
from collections.abc import Callable
from typing import Any, Final

import msgspec

from shard_coordinator.codec.codecs import Converter, JsonOrBytes
from shard_coordinator.codec.json_values import with_escapes

VERSION: Final = 1

type Protect = tuple[Callable[[bytes], bytes], Callable[[bytes], bytes]] | bool


class _Envelope(msgspec.Struct, omit_defaults=True):
    v: int
    encoded: msgspec.Raw = msgspec.Raw()
    protected: str | None = None


_read_envelope: Final = msgspec.json.Decoder(_Envelope).decode


class Bodies:
    """Converts between the bodies of one store and the ASCII that its tables hold."""

    def __init__(
        self, encode: Converter | None, decode: Converter | None, protect: Protect
    ) -> None:
        is_pair = isinstance(protect, tuple) and len(protect) == 2 and all(map(callable, protect))
        if not (is_pair or isinstance(protect, bool)):
            raise TypeError("`protect` must be True, False, or two functions from bytes to bytes")
        self._encode: Final = encode if protect is True else None
        self._decode: Final = decode
        self._pair: Final = None if isinstance(protect, bool) else protect

    def check(self) -> None:
        """Raise TypeError unless bodies can be stored."""
        self.seal(b'{"v":1}')

    def seal(self, body: bytes) -> bytes:
        """Return what to store. Raises TypeError unless that gives the same body back."""
        if self._encode is None and self._pair is None:
            return body if body.isascii() else with_escapes(body)
        try:
            sealed = with_escapes(msgspec.json.encode(self._envelope_of(body)))
            if self.open(sealed) == body:
                return sealed
        except Exception as error:
            raise self._refusal() from error
        raise self._refusal()

    def _envelope_of(self, body: bytes) -> _Envelope:
        if self._pair is not None:
            return _Envelope(VERSION, protected=base64.b64encode(self._pair[0](body)).decode())
        data: Any = self._encode and self._encode({"body": body.decode()})
        return _Envelope(VERSION, encoded=msgspec.Raw(JsonOrBytes().encode(data)))

    def _refusal(self) -> TypeError:
        if self._pair is not None:
            return TypeError("the second function of `protect` must reverse the first")
        return TypeError(
            "messages and answers are stored through this store's `encode` and `decode`, but those"
            " do not keep a plain dict; pass `protect=(encrypt, decrypt)` for two functions from"
            " bytes to bytes, or `protect=False` to store them in the clear"
        )

    def open(self, stored: bytes) -> bytes:
        """Reverse `seal`. Raises ValueError, or what the program's functions raise."""
        envelope = _read_envelope(stored)
        if envelope.v != VERSION:
            raise ValueError(f"its body has version {envelope.v}, which needs a later release")
        if envelope.protected is not None:
            if self._pair is None:
                raise ValueError("it was stored with `protect`, which this store lacks")
            return self._pair[1](base64.b64decode(envelope.protected))
        if not envelope.encoded:
            return stored
        if self._decode is None:
            raise ValueError("it was stored through `encode`, but this store has no `decode`")
        text: str = self._decode(JsonOrBytes().decode(bytes(envelope.encoded)))["body"]
        return text.encode()
