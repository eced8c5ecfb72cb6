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
# Values for the message fields whose structure `BY_TYPE` cannot supply.
FIELD_VALUES: Final[dict[str, Any]] = {
    "entries": (ENTRY, ENTRY),
    "serialized": (b"chunk", True, False),
    "moved": {"n3": (7, "h:1")},
}
# Hostile msgpack fragments: unexpected types, false lengths, extreme integers and deep nesting.
HOSTILE_FRAGMENTS: Final = (
    b"\xff",
    b"\xc1",
    b"\xc7\x01\x05x",
    b"\xdd\xff\xff\xff\xff",
    b"\xdf\xff\xff\xff\xff",
    b"\xc6\x7f\xff\xff\xff",
    b"\xcf" + b"\xff" * 8,
    b"\xd3\x80" + b"\0" * 7,
    b"\x91" * 600,
    b"\x81\xa1x" * 600,
)
# A valid value for a message field of each type.
BY_TYPE: Final[dict[type, Any]] = {tuple: (), int: 7, bool: True, bytes: b"x", str: "x", dict: {}}


def valid_messages() -> list[dict[str, Any]]:
    """Return each message kind with only its required fields and with all fields."""
    messages = []
    for kind, required in REQUIRED_FIELDS.items():
        minimal: dict[str, Any] = {"type": kind}
        for field, kinds in required.items():
            minimal[field] = {"n1": "a"} if NONCE_FIELDS.get(kind) == field else BY_TYPE[kinds[0]]
        complete = {**minimal, "stamp": 3}
        for field, kinds in OPTIONAL_FIELDS.get(kind, {}).items():
            complete[field] = FIELD_VALUES.get(field, BY_TYPE.get(kinds[0]))
        messages += [minimal, complete]
    return messages


def framed(body: bytes) -> bytes:
    """Prefix a message with its length, as on a connection between nodes."""
    return len(body).to_bytes(4, "little") + body


def entries() -> list[bytes]:
    commands = (
        Bootstrap(cluster_id="c", epoch_base=1),
        CreateNamespace(
            namespace="n", kind=NamespaceKind.OPEN, shard_count=0, policy=Policy(), at_ms=1
        ),
        DeclareShards(namespace="n", keys=("a", "b")),
        MoveMember(node="n1", raft="h:1", api="http://h"),
    )
    # `Once` wraps a command with an idempotency key.
    once = Once(key="k", digest="d", command=commands[2])
    return [FORMATS.encode(command, FORMATS.newest) for command in (*commands, once)]


def valid() -> dict[str, list[bytes]]:
    """Return the seed inputs by target. A leading byte sets the size of reads (see targets.py)."""
    messages = [pack(message) for message in valid_messages()]
    hellos = [encode_hello(HELLO), encode_rejection(Rejection("no"))]
    parts = [*encode_snapshot(ClusterState().image())]
    writer = SnapshotWriter((ENTRY, ENTRY))
    writer.add(b"".join(parts))
    writer.close()
    encoded = bytes(writer.encoded)
    return {
        "unidentified_peer": [b"\xff" + framed(hellos[0]) + framed(messages[0])],
        "frames": [b"\x10" + framed(a) + framed(b) for a, b in pairwise(messages)],
        "message": messages,
        "hello": hellos,
        "entry": entries(),
        "snapshot": [b"\x20" + encoded],
        "state": parts,
    }


def mutated(data: bytes, rng: random.Random) -> bytes:
    """Apply one mutation: truncate, change, duplicate or insert bytes."""
    at = rng.randrange(len(data) + 1)
    to = rng.randrange(at, len(data) + 1)
    fragment = rng.choice(HOSTILE_FRAGMENTS)
    match rng.randrange(5):
        case 0:
            return data[:at]
        case 1 if data:
            position = min(at, len(data) - 1)
            return (
                data[:position]
                + bytes([data[position] ^ (1 << rng.randrange(8))])
                + data[position + 1 :]
            )
        case 2:
            return data[:at] + fragment + data[at:]
        case 3:
            return data[:at] + fragment + data[to:]
        case _:
            return data[:to] + data[at:]
