"""The messages of a link that carries typed calls.

A router sends lists of `Ask`, `Drop` and `Tickets`. The owner sends lists of `Answer`, one for each
`Ask` that was not dropped, in any order. Values are encoded separately, so that one that does not
fit its type fails only its own call.

A stream is an `Ask` whose last answer follows `OPENED` and its items, which the router paces with
`More`. Its method's name ends in `STREAM_SUFFIX`, so 0.21.0 refuses it as unknown.

Versions talk to each other during a deploy. A later one may add fields at the end of a frame, and
outcomes that mean "unknown" to this one. Any other change needs a new protocol. The two ends agree
on the newest one that both have, and `wire.protocol == OLD_PROTOCOL` tells either of them that the
other is a worker of 0.21.0. A link within one process has no `protocol`, and speaks the newest.
"""

import enum
import re
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from shard_coordinator.values.codec import VALUE_BYTES_MAX

OLD_PROTOCOL: Final = "shard-calls/1"
CALLS_PROTOCOLS: Final = ("shard-calls/2", OLD_PROTOCOL)  # for ALPN, the preferred one first
STREAM_SUFFIX: Final = "\n"  # no method has it, because it is not printable
OWN_ID: Final = b"\xff"  # begins an ID that a router has made, and no text in UTF-8
FLUSH_BYTES: Final = 64 << 10  # a longer message gains nothing from sharing a write
FRAME_BYTES: Final = 128  # counted for each frame beside its value
BATCH_BYTES_MAX: Final = VALUE_BYTES_MAX + (4 << 20)
_CONTROLS: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
TICKETS_MAX: Final = 4  # of one router; a node or an owner may still be at an earlier key


class Ask(Struct, array_like=True, tag=0, gc=False, omit_defaults=True):
    """A call."""

    number: int
    method: str
    key: str
    value: bytes
    left_s: Annotated[float, Meta(ge=0)]  # until the caller gives up
    may_be_arriving: bool  # whether the owner should wait a moment for a shard that it lacks
    chain: tuple[float, int, int] | None  # see `ownership.chains`
    outline: int = 0  # see `values.dropped_fields`; 0.21.0 sends none
    metadata: bytes = b""  # see `call_texts`; 0.21.0 ignores both
    trace: bytes = b""
    id: bytes | None = None  # with `once`: the program's text, or `OWN_ID` and random bytes


class Drop(Struct, array_like=True, tag=1, gc=False):
    """The caller has given up a call, which the owner drops unless it has begun."""

    number: int
    # For the owner's figures, if the call has failed here. It may have been answered already.
    method: str = ""
    key: str = ""
    error: bytes = b""


class Tickets(Struct, array_like=True, tag=2, gc=False):
    """Replaces the tickets of the handshake, after the namespace's keys were renewed."""

    tickets: str  # separated by spaces

    def __repr__(self) -> str:
        return "Tickets(<hidden>)"


class More(Struct, array_like=True, tag=4, gc=False):
    """A stream's reader has taken items, and has come back for the next."""

    number: int
    size: Annotated[int, Meta(ge=0)]  # of their values, with `FRAME_BYTES` for each


class Outcome(enum.IntEnum):
    """How a call has ended at its owner. Unless stated, the answer's value is a text."""

    # The handler has begun.
    RETURNED = 0  # with its value
    RAISED = 1  # with the description of a declared error
    FAILED = 2
    NOT_SAVED = 3
    UNKNOWN = 4  # its change may still be saved, or it may still be running
    # It has not begun.
    REJECTED = 5  # the router tries the next owner
    NO_TICKET = 6  # likewise, once it has new keys
    OVERLOADED = 7
    UNKNOWN_METHOD = 8
    BAD_REQUEST = 9
    NO_STATE = 10
    GOODBYE = 11  # for all calls without an answer; the owner reads no further ones
    # Only for a call with an `id`. It has not begun.
    NOT_ONCE = 12  # the owner keeps no receipts for its method
    OTHER_REQUEST = 13  # an earlier call has had that ID
    ERASED = 14  # it is a repeat, and its answer was deleted with its key
    # Only for streams.
    OPENED = 20  # with the size of the items that may be unread; more answers follow
    ITEM = 21  # with its value; more answers follow
    INTERRUPTED = 22  # it may go on at the key's next owner


class Answer(Struct, array_like=True, gc=False):
    """The end of a call."""

    number: int
    outcome: int
    value: bytes


type CallerFrame = Ask | Drop | More | Tickets

encode: Final = msgspec.msgpack.Encoder().encode
decode_from_caller: Final = msgspec.msgpack.Decoder(list[CallerFrame]).decode
decode_from_owner: Final = msgspec.msgpack.Decoder(list[Answer]).decode
UNREADABLE: Final = (ValueError, msgspec.MsgspecError, RecursionError)
"""What decoding raises for bad bytes."""


def encode_value(value: object) -> bytes:
    """Encode plain data, such as the description of an error. Raises TypeError or ValueError."""
    try:
        data = encode(value)
    except (OverflowError, RecursionError, msgspec.EncodeError) as error:
        raise ValueError(f"a call cannot carry this value: {error}") from error
    if len(data) > VALUE_BYTES_MAX:
        raise ValueError(f"a call's value has at most {VALUE_BYTES_MAX} bytes, got {len(data)}")
    return data


def encode_text(text: str) -> bytes:
    """Encode the text of an answer."""
    return text.encode(errors="replace")


def without_controls(text: str) -> str:
    """Escape what a terminal would obey in an owner's text, which may quote a user's input."""
    return _CONTROLS.sub(lambda found: f"\\x{ord(found[0]):02x}", text)
