"""Log entries and snapshots round-trip exactly, and unreadable data raises `UnknownFormatError`.

An entry is the msgpack of `[format, command name, fields]`; `Once` wraps a command with an
idempotency key. A snapshot is a sequence of small parts `[tag, body]`. `FORMAT` is the oldest
format, 1. `MalformedError` is the subclass for data that no version can read, as opposed to data
from a newer version. `state.image()` copies a state into a comparable value, and `state.view()`
gives the same content lazily. `state_with` builds a state with assigned shards.

`apply_ok` and `expect_refusal` apply a command and assert that outcome. `cmd.declare_shards`,
`cmd.park`, `cmd.pin` and the like build commands for the namespace `NS`, whose executors are e1,
e2, … and whose shards are "0", "1", …. `any_command` builds one with random fields. A snapshot
begins with a "head" part and ends with an "end" part, and holds at most `SLICE_RECORDS` shards per
part.
"""

import random
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from coordinator.core import commands
from coordinator.core.model.balance_series import BalancePoint
from coordinator.core.model.load_checkpoint import CHUNK_BYTES_MAX, LoadCheckpoint, SavedLoads
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import Claim
from coordinator.core.state_machine import ClusterState
from coordinator.store.codec import (
    FORMAT,
    FORMATS,
    SLICE_RECORDS,
    Formats,
    MalformedError,
    NotReadableYetError,
    UnknownFormatError,
    encode_snapshot,
    read_snapshot,
)
from tests.core import command_builders as cmd
from tests.core.any_commands import CLUSTER_KINDS, NAMESPACE_KINDS, any_command
from tests.core.builders import apply_ok, expect_refusal, namespace_of, start_handoff, state_with
from tests.core.command_builders import NS
from tests.store.encoding import decode_entry, decode_snapshot, encode_entry

packed = msgspec.msgpack.encode
DEEPLY_NESTED = b"\x91" * 100_000 + b"\xc0"
"""Arrays nested 100,000 deep, which exceed the decoder's recursion limit."""


def populated_state() -> ClusterState:
    """A state with something in every table."""
    state = state_with(executors=3, shards=6)
    start_handoff(state, "0", target="e2")  # a handoff of shard 0 to e2
    for action in (
        cmd.park("1"),
        cmd.pin("2", "e3"),
        cmd.drain("e1"),
        cmd.cordon("e2"),
        cmd.evict("e3"),
    ):
        apply_ok(state, action)
    apply_ok(state, commands.PauseBalancer(namespace=NS, reason="r", by="ops", at_ms=1, until_ms=2))
    apply_ok(state, cmd.create_namespace(name="other", policy=Policy(lease_ttl_s=3.0)))
    apply_ok(state, commands.Once(key="k", digest="d", command=cmd.close_incarnation("e1")))
    apply_ok(state, commands.MoveMember(node="n1", raft="10.0.0.1:1", api="http://10.0.0.1"))
    expect_refusal(state, commands.Once(key="k2", digest="d", command=cmd.declare_shards("9")))
    return state


@pytest.mark.parametrize("kind", [*CLUSTER_KINDS, *NAMESPACE_KINDS], ids=lambda kind: kind.__name__)
def test_every_command_round_trips(kind: type[commands.Command]) -> None:
    pick = random.Random(1).choice
    for _ in range(20):
        command = any_command(pick, (kind,))
        assert decode_entry(encode_entry(command)) == command
        once = commands.Once(key="k", digest="d", command=command)
        assert decode_entry(encode_entry(once)) == once


def test_an_entry_names_its_format_and_its_command() -> None:
    assert msgspec.msgpack.decode(encode_entry(cmd.declare_shards("a")))[:2] == [
        FORMAT,
        "DeclareShards",
    ]


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        b"\xc1",  # a byte that msgpack never uses
        packed([]),
        packed([FORMATS.newest + 1, "DeclareShards", {"namespace": "n", "keys": []}]),
        packed([FORMAT, "Unheard", {}]),
        packed([FORMAT, "DeclareShards", {"namespace": "n"}]),
        packed([FORMAT, "DeclareShards", {"namespace": 1, "keys": []}]),
        packed([FORMAT, "Once", ["k", "d", "Unheard", {}]]),
        packed([FORMAT, "Once", ["k", "d", "Once", ["k", "d", "ResumeBalancer", {}]]]),
        packed([FORMAT, "Once", []]),
        packed([FORMAT, "DeclareShards", {"namespace": b"\xff", "keys": []}]),
        packed([FORMAT, "DeclareShards", {"namespace": "n", "keys": []}]) + b"\x00",
        # Invalid UTF-8 in a field.
        b"\x93\x01\xadDeclareShards\x82\xa9namespace\xa1\xff\xa4keys\x90",
        b"\x93\x01\xa1\xff\x80",  # invalid UTF-8 in the command name
        DEEPLY_NESTED,
        b"\x93\x01\xadDeclareShards" + DEEPLY_NESTED,
        b"\x93\x01\xadDeclareShards\x81\xa1x" + DEEPLY_NESTED,
    ],
)
def test_invalid_entries_raise_one_error_type(payload: bytes) -> None:
    with pytest.raises(UnknownFormatError):
        decode_entry(payload)


# Formats. Two imaginary versions differ in one command, ResumeBalancer, which the new version adds
# in format 2. `readable` is the newest format that all nodes can read.

ALL_COMMANDS = (*CLUSTER_KINDS, *NAMESPACE_KINDS)
OLD_CODEC = Formats({kind: FORMAT for kind in ALL_COMMANDS if kind is not commands.ResumeBalancer})
NEW_CODEC = Formats(dict.fromkeys(ALL_COMMANDS, FORMAT) | {commands.ResumeBalancer: FORMAT + 1})
RESUME = commands.ResumeBalancer(namespace=NS)


def test_a_version_reads_from_its_oldest_format_to_its_newest() -> None:
    assert (OLD_CODEC.oldest, OLD_CODEC.newest) == (FORMAT, FORMAT)
    assert (NEW_CODEC.oldest, NEW_CODEC.newest) == (FORMAT, FORMAT + 1)
    assert FORMATS.newest == 3


def test_a_command_is_written_in_the_format_that_introduced_it() -> None:
    for entry in (RESUME, commands.Once(key="k", digest="d", command=RESUME)):
        assert NEW_CODEC.decode(NEW_CODEC.encode(entry, readable=FORMAT + 1)) == (FORMAT + 1, entry)
    for entry in (
        cmd.declare_shards("a"),
        commands.Once(key="k", digest="d", command=cmd.declare_shards("a")),
    ):
        assert NEW_CODEC.encode(entry, readable=FORMAT + 1) == OLD_CODEC.encode(
            entry, readable=FORMAT
        )
        assert OLD_CODEC.decode(NEW_CODEC.encode(entry, readable=FORMAT + 1)) == (FORMAT, entry)


def test_a_command_that_some_nodes_cannot_read_is_refused_with_advice() -> None:
    with pytest.raises(NotReadableYetError, match=r"needs format 2.*Upgrade every node first"):
        NEW_CODEC.encode(RESUME, readable=FORMAT)
    with pytest.raises(NotReadableYetError):
        NEW_CODEC.encode(commands.Once(key="k", digest="d", command=RESUME), readable=FORMAT)


def test_an_older_version_distinguishes_newer_entries_from_invalid_bytes() -> None:
    with pytest.raises(UnknownFormatError) as newer:
        OLD_CODEC.decode(NEW_CODEC.encode(RESUME, readable=FORMAT + 1))
    assert not isinstance(newer.value, MalformedError)
    with pytest.raises(MalformedError):
        OLD_CODEC.decode(b"junk")
    with pytest.raises(MalformedError):  # a known format, but a field has the wrong type
        OLD_CODEC.decode(packed([FORMAT, "DeclareShards", {"namespace": 1, "keys": []}]))


def test_a_snapshot_of_a_newer_format_is_read_only_by_a_version_that_knows_it() -> None:
    state = populated_state()
    state.format = FORMATS.newest + 1
    parts = [*encode_snapshot(state.image())]
    # A version that knows the format reads one part per step, and then returns the state.
    reading = read_snapshot(parts, newest=FORMATS.newest + 1)
    for _ in parts:
        next(reading)
    with pytest.raises(StopIteration) as raised:
        next(reading)
    assert raised.value.value.image() == state.image()  # the generator returns the state
    # This version rejects it as too new, and not as malformed.
    with pytest.raises(UnknownFormatError) as newer:
        decode_snapshot(parts)
    assert not isinstance(newer.value, MalformedError)


HYPOTHESIS_SETTINGS = settings(max_examples=150, deadline=None, derandomize=True, database=None)


@HYPOTHESIS_SETTINGS
@given(st.binary(max_size=60), st.integers(0, 200))
@example(b"", 0)
def test_arbitrary_bytes_decode_or_are_rejected(junk: bytes, at: int) -> None:
    content = encode_entry(
        commands.MarkOverdue(namespace=NS, claims=(Claim("a", 1), Claim("b", 2**53)))
    )
    # Random bytes alone, after the start of a valid entry, and written over a part of it.
    for payload in (junk, content[:at] + junk, content[:at] + junk + content[at + len(junk) :]):
        try:
            decode_entry(payload)
        except UnknownFormatError:  # any other exception fails the test
            continue


# Snapshots.


def test_a_snapshot_round_trips_to_the_same_state_and_bytes() -> None:
    state = populated_state()
    namespace_of(state).events.forgotten = 7  # the id of the newest dropped event
    parts = [*encode_snapshot(state.image())]
    twin = decode_snapshot(parts)
    assert twin.image() == state.image()
    assert len(namespace_of(twin).events) == len(namespace_of(state).events) > 0
    assert namespace_of(twin).events.forgotten == 7
    assert [*encode_snapshot(twin.image())] == parts


def test_recorded_loads_round_trip_with_one_chunk_per_part() -> None:
    state = state_with(executors=3, shards=12)
    # The leader saves the shards' loads in `RecordLoads` chunks. `sweep_ms` is the time of their
    # checkpoint, and `number` a chunk's position in it.
    # Two chunks complete one load checkpoint. The third begins the next, which stays partial.
    chunks = [bytes([number]) * CHUNK_BYTES_MAX for number in range(3)]
    # The values of this point of the balance history do not matter.
    point = BalancePoint(7, 2.0, 1.0, 0.5, 0.3, executors=4, static_hash=3.0)
    for number, (chunk, is_last) in enumerate(zip(chunks, (False, True, False), strict=True)):
        record = commands.RecordLoads(
            namespace=NS,
            sweep_ms=7,
            number=number % 2,
            chunk=chunk,
            is_last=is_last,
            point=point if is_last else None,
        )
        assert isinstance(state.apply(record), commands.Applied)
    parts = [*encode_snapshot(state.image())]
    assert max(map(len, parts)) < CHUNK_BYTES_MAX + 100  # one chunk and its framing
    restored = decode_snapshot(parts).namespaces[NS].saved_loads
    # `past` is the balance history, to which each complete checkpoint adds a point.
    assert restored == SavedLoads(
        complete=LoadCheckpoint(at_ms=7, chunks=tuple(chunks[:2])),
        partial=LoadCheckpoint(at_ms=7, chunks=tuple(chunks[2:])),
        past=(point,),
    )


def test_an_empty_state_has_a_valid_snapshot() -> None:
    assert (
        decode_snapshot(encode_snapshot(ClusterState().image())).image() == ClusterState().image()
    )


# "tenures" are the records of the ownership history, here one per shard.
@pytest.mark.parametrize(("tag", "bytes_max"), [("shards", 60), ("tenures", 24)])
def test_a_snapshot_uses_few_bytes_per_shard_record_and_history_record(
    tag: str, bytes_max: int
) -> None:
    parts = [*encode_snapshot(state_with(executors=2, shards=1000).image())]
    bytes_of = [len(part) for part in parts if msgspec.msgpack.decode(part)[0] == tag]
    assert 0 < sum(bytes_of) / 1000 < bytes_max


def test_no_part_of_a_snapshot_has_more_records_than_a_slice() -> None:
    state = state_with(executors=2, shards=3 * SLICE_RECORDS + 5)
    rows = [
        len(body)
        for tag, body in map(msgspec.msgpack.decode, encode_snapshot(state.image()))
        if tag == "shards"
    ]
    assert rows == [SLICE_RECORDS] * 3 + [5]  # three full parts and the remainder


def test_snapshot_parts_ignore_changes_made_after_they_began() -> None:
    state = state_with(executors=2, shards=3 * SLICE_RECORDS)
    before = [*encode_snapshot(state.image())]
    parts = encode_snapshot(state.view())
    first_parts = [next(parts) for _ in range(6)]  # some of the shards are written, others are not
    for key in ("0", str(SLICE_RECORDS), str(3 * SLICE_RECORDS - 1)):
        apply_ok(state, cmd.park(key))
    assert [*first_parts, *parts] == before
    assert [*encode_snapshot(state.image())] != before


def test_a_snapshot_is_read_one_part_per_step() -> None:
    parts = [*encode_snapshot(state_with(executors=2, shards=2 * SLICE_RECORDS).image())]
    parts_read: list[bytes] = []

    def recording_parts() -> Iterator[bytes]:
        for part in parts:
            parts_read.append(part)
            yield part

    reading = read_snapshot(recording_parts())
    for number, _ in enumerate(reading, start=1):
        assert len(parts_read) == number
    assert parts_read == parts


def test_a_restored_state_keeps_one_string_object_per_executor_name() -> None:
    state = decode_snapshot(encode_snapshot(state_with(executors=2, shards=100).image()))
    owners = {id(shard.executor) for shard in state.namespaces[NS].shards.values()}
    assert len(owners) == 2
    # The records of the ownership history share those two objects.
    assert owners == {id(tenure.executor) for tenure in state.namespaces[NS].tenures.kept()}


def snapshot_with(tag: str, body: Any) -> list[bytes]:
    """A snapshot with the body of its first part of this kind replaced."""
    rows = [msgspec.msgpack.decode(part) for part in encode_snapshot(populated_state().image())]
    at = next(number for number, row in enumerate(rows) if row[0] == tag)
    rows[at][1] = {**rows[at][1], **body} if isinstance(body, dict) else body
    return [packed(row) for row in rows]


@pytest.mark.parametrize(
    "parts",
    [
        [],
        [b""],
        [DEEPLY_NESTED],
        snapshot_with("head", {"format": FORMATS.newest + 1}),
        snapshot_with("namespace", {"info": {}}),
        snapshot_with("head", {"next_epoch": "many"}),
        # An idempotency key without an outcome.
        snapshot_with("once", [{"key": "k", "digest": "d", "applied": None, "refused": None}]),
        snapshot_with("head", {"cluster_id": None}),
        snapshot_with("end", {"parts": 3}),  # a wrong count of parts
        snapshot_with("shards", 7),
        [packed(("shards", []))],  # no header
        [*snapshot_with("head", {})[:1], packed(("shards", []))],  # shards before any namespace
        [*snapshot_with("head", {})[:1], packed(("surprise", []))],  # an unknown tag
        [*snapshot_with("head", {})[:1] * 2],  # two headers
        [*snapshot_with("head", {}), packed(("once", []))],  # a part after the end
    ],
)
def test_invalid_snapshots_raise_one_error_type(
    parts: list[bytes],
) -> None:
    with pytest.raises(UnknownFormatError):
        decode_snapshot(parts)


@pytest.mark.parametrize("share", [0.1, 0.5, 0.9, 0.999])
def test_a_truncated_snapshot_is_rejected(share: float) -> None:
    parts = [*encode_snapshot(populated_state().image())]
    with pytest.raises(UnknownFormatError):
        decode_snapshot(parts[: int(len(parts) * share)])
    with pytest.raises(UnknownFormatError):
        decode_snapshot([*parts[:-1], parts[-1][: int(len(parts[-1]) * share)]])
