"""Valid seed inputs for fuzzing, and mutations of them.

The inputs are what a node decodes from its peers and its disk: Raft messages, *hellos* (the first
message of a connection), log entries and snapshots. targets.py has the decoder for each.
"""

import random
from itertools import pairwise
from typing import Any, Final

from coordinator.consensus.base.codec import NONCE_FIELDS, OPTIONAL_FIELDS, REQUIRED_FIELDS, pack
from coordinator.consensus.storage.snapshot_format import SnapshotWriter
from coordinator.consensus.transport.handshake import Rejection, encode_hello, encode_rejection
from coordinator.core.commands import Bootstrap, CreateNamespace, DeclareShards, MoveMember, Once
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import NamespaceKind
from coordinator.core.state_machine import ClusterState
from coordinator.store.codec import FORMATS, encode_snapshot
from tests.fuzz.targets import HELLO

# A Raft log entry: command, index and term.
ENTRY: Final = (b"\0command", 8, 3)
# Values for the message fields whose structure `VALUE_BY_TYPE` cannot supply.
FIELD_VALUES: Final[dict[str, Any]] = {
    "entries": (ENTRY, ENTRY),
    "serialized": (b"chunk", True, False),  # a snapshot chunk: data, is_first and is_last
    "moved": {"n3": (7, "h:1")},  # n3 got the address h:1 at revision 7
}
# Fragments of msgpack that a decoder is likely to mishandle.
HOSTILE_FRAGMENTS: Final = (
    b"\xff",  # -1
    b"\xc1",  # never valid
    b"\xc7\x01\x05x",  # an extension type
    b"\xdd\xff\xff\xff\xff",  # an array of 4 billion items
    b"\xdf\xff\xff\xff\xff",  # a map of 4 billion items
    b"\xc6\x7f\xff\xff\xff",  # 2 GiB of binary data
    b"\xcf" + b"\xff" * 8,  # the largest integer
    b"\xd3\x80" + b"\0" * 7,  # the smallest integer
    b"\x91" * 600,  # nested arrays
    b"\x81\xa1x" * 600,  # nested maps
)
# A valid value for a message field of each type.
VALUE_BY_TYPE: Final[dict[type, Any]] = {
    tuple: (),
    int: 7,
    bool: True,
    bytes: b"x",
    str: "x",
    dict: {},
}


def valid_messages() -> list[dict[str, Any]]:
    """Return each message kind with only its required fields and with all fields."""
    messages = []
    for kind, required in REQUIRED_FIELDS.items():
        minimal: dict[str, Any] = {"type": kind}
        for field, allowed_types in required.items():
            minimal[field] = VALUE_BY_TYPE[allowed_types[0]]
        if kind in NONCE_FIELDS and NONCE_FIELDS[kind] in minimal:
            minimal[NONCE_FIELDS[kind]] = {"n1": "a"}  # this field maps members to random strings
        complete = {**minimal, "stamp": 3}  # any message may carry the sender's term
        for field, allowed_types in OPTIONAL_FIELDS.get(kind, {}).items():
            complete[field] = FIELD_VALUES.get(field, VALUE_BY_TYPE.get(allowed_types[0]))
        messages += [minimal, complete]
    return messages


def length_prefixed(body: bytes) -> bytes:
    """Prefix a message with its length, as on a connection between nodes."""
    return len(body).to_bytes(4, "little") + body


def encoded_entries() -> list[bytes]:
    declare = DeclareShards(namespace="n", keys=("a", "b"))
    commands = (
        Bootstrap(cluster_id="c", epoch_base=1),
        CreateNamespace(
            namespace="n", kind=NamespaceKind.OPEN, shard_count=0, policy=Policy(), at_ms=1
        ),
        declare,
        MoveMember(node="n1", raft="h:1", api="http://h"),
    )
    # `Once` wraps a command with an idempotency key.
    once = Once(key="k", digest="d", command=declare)
    return [FORMATS.encode(command, FORMATS.newest) for command in (*commands, once)]


def read_size(size: int) -> bytes:
    """Return the byte that makes a target split the rest of its input into reads of this size.

    A *target* is a function in targets.py that passes an input to one decoder.
    """
    return bytes([size - 1])


def seed_corpus() -> dict[str, list[bytes]]:
    """Return the seed inputs by target."""
    messages = [pack(message) for message in valid_messages()]
    hellos = [encode_hello(HELLO), encode_rejection(Rejection("no"))]
    parts = [*encode_snapshot(ClusterState().image())]
    writer = SnapshotWriter((ENTRY, ENTRY))
    writer.add(b"".join(parts))
    writer.close()
    encoded = bytes(writer.encoded)
    return {
        "unidentified_peer": [
            read_size(256) + length_prefixed(hellos[0]) + length_prefixed(messages[0])
        ],
        "frames": [
            read_size(17) + length_prefixed(a) + length_prefixed(b) for a, b in pairwise(messages)
        ],
        "message": messages,
        "hello": hellos,
        "entry": encoded_entries(),
        "snapshot": [read_size(33) + encoded],
        "state": parts,
    }


def mutated(data: bytes, rng: random.Random) -> bytes:
    """Apply one random mutation."""
    start = rng.randrange(len(data) + 1)
    end = rng.randrange(start, len(data) + 1)
    fragment = rng.choice(HOSTILE_FRAGMENTS)
    match rng.choice(("truncate", "flip a bit", "insert", "replace", "duplicate")):
        case "truncate":
            return data[:start]
        case "flip a bit" if data:
            flipped = bytearray(data)
            flipped[min(start, len(data) - 1)] ^= 1 << rng.randrange(8)
            return bytes(flipped)
        case "insert":
            return data[:start] + fragment + data[start:]
        case "replace":
            return data[:start] + fragment + data[end:]
        case _:  # duplicate the bytes from `start` to `end`
            return data[:end] + data[start:]
