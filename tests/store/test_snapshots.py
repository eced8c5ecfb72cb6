"""Snapshots round-trip exactly, and are written and read in small parts.

A snapshot is a sequence of msgpack parts `[tag, body]`. It begins with a "head" part, ends with an
"end" part, and has at most `SLICE_RECORDS` shards in each "shards" part. Unreadable data raises
`UnknownFormatError`, or its subclass `MalformedError` if no newer version could read it either.

`state.image()` copies a state into a comparable value, and `state.view()` gives the same content
lazily.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any

import msgspec
import pytest

from coordinator.core import commands
from coordinator.core.model.balance_series import BalancePoint
from coordinator.core.model.load_checkpoint import CHUNK_BYTES_MAX, LoadCheckpoint, SavedLoads
from coordinator.core.model.policy import Policy
from coordinator.core.planner import run_to_completion
from coordinator.core.state_machine import ClusterState
from coordinator.store.codec import (
    FORMATS,
    SLICE_RECORDS,
    MalformedError,
    UnknownFormatError,
    encode_snapshot,
    read_snapshot,
)
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, expect_refusal, namespace_of, start_handoff, state_with
from tests.core.command_builders import AT_MS, NS
from tests.store.encoding import DEEPLY_NESTED, decode_snapshot

pack, unpack = msgspec.msgpack.encode, msgspec.msgpack.decode


def populated_state() -> ClusterState:
    """A state with something in every table."""
    state = state_with(executors=3, shards=6)
    start_handoff(state, "0", target="e2")
    for action in (
        cmd.park("1"),
        cmd.pin("2", "e3"),
        cmd.drain("e1"),
        cmd.cordon("e2"),
        cmd.evict("e3"),
    ):
        apply_ok(state, action)
    apply_ok(state, cmd.pause_balancer(until_ms=AT_MS + 1))
    apply_ok(state, cmd.create_namespace(name="other", policy=Policy(lease_ttl_s=3.0)))
    apply_ok(state, cmd.with_idempotency_key(cmd.close_incarnation("e1"), key="applied"))
    apply_ok(state, commands.MoveMember(node="n1", raft="10.0.0.1:1", api="http://10.0.0.1"))
    expect_refusal(state, cmd.with_idempotency_key(cmd.declare_shards("9"), key="refused"))
    return state


def snapshot_parts(state: ClusterState) -> list[bytes]:
    return list(encode_snapshot(state.image()))


def test_a_snapshot_round_trips_to_the_same_state_and_bytes() -> None:
    state = populated_state()
    namespace_of(state).events.forgotten = 7  # the id of the newest dropped event
    parts = snapshot_parts(state)
    restored = decode_snapshot(parts)
    assert restored.image() == state.image()
    assert len(namespace_of(restored).events) == len(namespace_of(state).events) > 0
    assert namespace_of(restored).events.forgotten == 7
    assert snapshot_parts(restored) == parts


def test_load_checkpoints_round_trip_with_one_chunk_per_part() -> None:
    """The leader saves the shards' loads in numbered chunks. `sweep_ms` identifies a checkpoint."""
    state = state_with(executors=3, shards=12)
    a, b, c = (letter * CHUNK_BYTES_MAX for letter in (b"a", b"b", b"c"))
    # The last chunk of a checkpoint also adds a point to the balance history, `past`.
    point = BalancePoint(
        at_ms=7, hottest=2.0, mean=1.0, coldest=0.5, spread=0.3, executors=4, static_hash=3.0
    )
    record_loads = partial(commands.RecordLoads, namespace=NS)
    apply_ok(state, record_loads(sweep_ms=7, number=0, chunk=a, is_last=False))
    apply_ok(state, record_loads(sweep_ms=7, number=1, chunk=b, is_last=True, point=point))
    apply_ok(state, record_loads(sweep_ms=8, number=0, chunk=c, is_last=False))
    parts = snapshot_parts(state)
    assert max(map(len, parts)) < CHUNK_BYTES_MAX + 100  # one chunk and its framing
    assert namespace_of(decode_snapshot(parts)).saved_loads == SavedLoads(
        complete=LoadCheckpoint(at_ms=7, chunks=(a, b)),
        partial=LoadCheckpoint(at_ms=8, chunks=(c,)),
        past=(point,),
    )


def test_a_snapshot_of_a_newer_format_is_read_only_by_a_version_that_knows_it() -> None:
    state = populated_state()
    state.format = FORMATS.newest + 1
    parts = snapshot_parts(state)
    restored = run_to_completion(read_snapshot(parts, newest=FORMATS.newest + 1))
    assert restored.image() == state.image()
    # This version rejects it as too new, and not as malformed.
    with pytest.raises(UnknownFormatError) as raised:
        decode_snapshot(parts)
    assert not isinstance(raised.value, MalformedError)


def test_an_empty_state_has_a_valid_snapshot() -> None:
    assert decode_snapshot(snapshot_parts(ClusterState())).image() == ClusterState().image()


# "tenures" are the records of the ownership history, here one per shard.
@pytest.mark.parametrize(("tag", "bytes_max"), [("shards", 60), ("tenures", 24)])
def test_a_snapshot_uses_few_bytes_per_shard_record_and_history_record(
    tag: str, bytes_max: int
) -> None:
    parts = snapshot_parts(state_with(executors=2, shards=1000))
    part_sizes = [len(part) for part in parts if unpack(part)[0] == tag]
    assert 0 < sum(part_sizes) / 1000 < bytes_max


def test_no_part_of_a_snapshot_has_more_records_than_a_slice() -> None:
    state = state_with(executors=2, shards=3 * SLICE_RECORDS + 5)
    shard_counts = [
        len(body) for tag, body in map(unpack, snapshot_parts(state)) if tag == "shards"
    ]
    assert shard_counts == [SLICE_RECORDS] * 3 + [5]  # three full parts and the remainder


def test_snapshot_parts_ignore_changes_made_after_they_began() -> None:
    state = state_with(executors=2, shards=3 * SLICE_RECORDS)
    before = snapshot_parts(state)
    parts = encode_snapshot(state.view())
    # Write up to the first of the three parts with shards.
    first_parts = [next(parts)]
    while unpack(first_parts[-1])[0] != "shards":
        first_parts.append(next(parts))
    written_shard, *_, unwritten_shard = namespace_of(state).image().shards
    apply_ok(state, cmd.park(written_shard.key))
    apply_ok(state, cmd.park(unwritten_shard.key))
    assert [*first_parts, *parts] == before
    assert snapshot_parts(state) != before


def test_a_snapshot_is_read_one_part_per_step() -> None:
    parts = snapshot_parts(state_with(executors=2, shards=2 * SLICE_RECORDS))
    parts_read: list[bytes] = []

    def recording_parts() -> Iterator[bytes]:
        for part in parts:
            parts_read.append(part)
            yield part

    reading = read_snapshot(recording_parts())
    steps = 0
    for _ in reading:
        steps += 1
        assert len(parts_read) == steps
    assert parts_read == parts
    assert steps == len(parts)


def test_a_restored_state_keeps_one_string_object_per_executor_name() -> None:
    state = decode_snapshot(encode_snapshot(state_with(executors=2, shards=100).image()))
    owners = {id(shard.executor) for shard in state.namespaces[NS].shards.values()}
    assert len(owners) == 2
    # The records of the ownership history share those two objects.
    assert owners == {id(tenure.executor) for tenure in state.namespaces[NS].tenures.kept()}


VALID_PARTS = snapshot_parts(populated_state())
VALID_HEAD = VALID_PARTS[0]


def snapshot_with(tag: str, change: Any) -> list[bytes]:
    """Change the first part with this tag: a dict replaces fields, and anything else the body."""
    parts = list(VALID_PARTS)
    index = [part_tag for part_tag, _ in map(unpack, parts)].index(tag)
    _, body = unpack(parts[index])
    parts[index] = pack([tag, body | change if isinstance(change, dict) else change])
    return parts


INVALID_SNAPSHOTS = {
    "no parts": [],
    "empty part": [b""],
    "deeply nested part": [DEEPLY_NESTED],
    "newer format": snapshot_with("head", {"format": FORMATS.newest + 1}),
    "namespace without settings": snapshot_with("namespace", {"info": {}}),
    "string for a number": snapshot_with("head", {"next_epoch": "many"}),
    # A "once" part holds idempotency keys, each with the outcome of its command.
    "idempotency key without an outcome": snapshot_with(
        "once", [{"key": "k", "digest": "d", "applied": None, "refused": None}]
    ),
    "null cluster id": snapshot_with("head", {"cluster_id": None}),
    "wrong count of parts": snapshot_with("end", {"parts": 3}),
    "number for a list of shards": snapshot_with("shards", 7),
    "no head": [pack(("shards", []))],
    "shards before any namespace": [VALID_HEAD, pack(("shards", []))],
    "unknown tag": [VALID_HEAD, pack(("unknown", []))],
    "two heads": [VALID_HEAD, VALID_HEAD],
    "part after the end": [*VALID_PARTS, pack(("once", []))],
}


@pytest.mark.parametrize("parts", INVALID_SNAPSHOTS.values(), ids=INVALID_SNAPSHOTS)
def test_invalid_snapshots_raise_one_error_type(parts: list[bytes]) -> None:
    with pytest.raises(UnknownFormatError):
        decode_snapshot(parts)


@pytest.mark.parametrize("kept_fraction", [0.1, 0.5, 0.9, 0.999])
def test_a_truncated_snapshot_is_rejected(kept_fraction: float) -> None:
    def truncated(sequence):
        return sequence[: int(len(sequence) * kept_fraction)]

    with pytest.raises(UnknownFormatError):
        decode_snapshot(truncated(VALID_PARTS))
    *earlier_parts, last_part = VALID_PARTS
    with pytest.raises(UnknownFormatError):
        decode_snapshot([*earlier_parts, truncated(last_part)])
