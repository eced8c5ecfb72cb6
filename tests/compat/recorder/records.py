"""Records a release's encoding of commands, snapshots and the router's table file.

Every field gets a non-default value and every enum value occurs, so `test_stored_data.py` notices
any field that the current code would lose. A *variant* is the number of one such sample of a type.

This runs in a copy of an earlier release's source, so the imports are that release's code.
`codec._PARTS` maps the tag of each snapshot part to its type, and `image()` is the copy of the
state from which a snapshot is written.
"""

import itertools
from pathlib import Path
from typing import get_args

import msgspec
from msgspec import inspect as types

from coordinator.core.commands import Command, Once
from coordinator.core.model.events import EventKind
from coordinator.core.model.load_checkpoint import pack_chunk
from coordinator.core.model.shard import SHARD_FIELDS
from coordinator.store import codec
from shard_coordinator.routing.table_file import write_table
from shard_coordinator.wire.protocol import RoutedExecutor, RoutingAnswer
from tests.store.encoding import decode_snapshot, encode_entry

VARIANTS = len(EventKind)
"""The size of the largest enum, so that the variants cover all its values."""


def build_sample(kind, variant):
    """Build a value of type `kind`, in which all numbers and strings are distinct.

    `variant` selects the enum values. Successive booleans take its four low bits in turn.
    """
    numbers = itertools.count(1000 * (variant + 1))
    bits = itertools.cycle(range(4))

    def build(info):
        match info:
            case types.BoolType():
                return bool(variant >> next(bits) & 1)
            case types.EnumType():
                return list(info.cls)[variant % len(info.cls)]
            case types.LiteralType():
                return info.values[variant % len(info.values)]
            case types.UnionType():
                (present,) = (
                    option for option in info.types if not isinstance(option, types.NoneType)
                )
                return build(present)
            case types.VarTupleType() | types.ListType():
                return (build(info.item_type), build(info.item_type))
            case types.DictType():
                return {build(info.key_type): build(info.value_type)}
            case types.TupleType():
                return tuple(map(build, info.item_types))
            case types.DataclassType() | types.StructType() | types.NamedTupleType():
                return info.cls(**{field.name: build(field.type) for field in info.fields})
        number = next(numbers)
        return {
            types.IntType: number,
            types.FloatType: number + 0.5,
            types.StrType: f"é{number}",
            types.BytesType: b"\xff%d" % number,
        }[type(info)]

    return build(types.type_info(kind))


def record_commands():
    """Return encoded samples of each command type, by its tag in the log."""
    recorded = {}
    for kind in get_args(Command):
        # Booleans come from the four low bits of the variant, so 16 give all their combinations.
        entries = [build_sample(kind, variant) for variant in range(16)]
        # `Once` wraps a command with an idempotency key.
        entries.append(Once(key="key", digest="digest", command=entries[-1]))
        recorded[codec.COMMAND_TAGS[kind]] = [encode_entry(entry) for entry in entries]
    return recorded


def record_snapshot():
    """Return a snapshot with samples of every part, and the decoded values to compare with.

    A part is a `(tag, body)` pair. The samples are decoded and encoded again, so that the result is
    what the release itself writes. Shards and tenures (past ownerships) are stored without field
    names, so they are also listed with them.
    """
    # The header's `format` is the version of the encoding, so it cannot be an arbitrary number.
    parts = [("head", msgspec.structs.replace(build_sample(codec._Header, 0), format=4))]
    for variant in range(VARIANTS):
        for tag, kind in codec._PARTS.items():
            body = build_sample(kind, variant)
            # "once" holds the outcomes of commands with an idempotency key. Each is either applied
            # or refused, so make the second a refusal.
            if tag == "once":
                body = [body[0], msgspec.structs.replace(body[1], applied=None)]
            if tag not in {"head", "end"}:
                parts.append((tag, body))
    parts.append(("end", codec._End(len(parts))))
    image = decode_snapshot(map(msgspec.msgpack.encode, parts)).image()
    # A checkpoint of loads has (shard key, mean, weight) entries, which `pack_chunk` encodes.
    loads = [("orders", 2.5, 1.0), ("zürich", 0.125, 0.2)]
    return {
        "parts": list(codec.encode_snapshot(image)),
        "shards": [
            {name: getattr(shard, name) for name in SHARD_FIELDS}
            for namespace in image.namespaces
            for shard in namespace.shards
        ],
        "tenures": [row._asdict() for namespace in image.namespaces for row in namespace.tenures],
        "loads": {"chunk": pack_chunk(loads), "entries": loads},
    }


def record_table_file():
    """Return the bytes of the file in which a router saves its routing table."""
    table = RoutingAnswer(
        kind="snapshot",
        cursor="0123456789abcdef:42",
        executors={
            "a": RoutedExecutor("a:80", "host-a", "zone-a", "leaving"),
            "b": RoutedExecutor("b:80", "host-b", "zone-b"),
        },
        # `owners` maps a key to its executor and epoch, and `moving` to its handoff's target.
        owners={"zürich": ("a", 2**53 - 1)},
        moving={"zürich": "b"},
        parked=["parked"],
        removed=["removed"],
    )
    write_table("table.json", "jobs", table)
    return Path("table.json").read_bytes()
