"""Encoding of load chunks, and their assembly into checkpoints.

The leader replicates smoothed shard loads for its successor as a checkpoint of numbered, compressed
chunks. An entry is (shard key, mean load, weight of the observations). The chunks of one checkpoint
share its start time, `sweep_ms`. `SavedLoads` holds the last complete checkpoint and then the
partial one that is being written.
"""

import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.model.load_checkpoint import (
    CHUNK_BYTES_MAX,
    CHUNKS_MAX,
    LoadCheckpoint,
    SavedLoads,
    entry_bytes,
    pack_chunk,
    unpack_chunk,
)
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.loads.tracker import LOAD_MAX
from tests.core.builders import apply_ok, namespace_of, state_with
from tests.core.command_builders import NS

KEYS = st.text(st.characters(exclude_categories=("Cc", "Cs")), min_size=1, max_size=20)
ENTRIES = st.lists(st.tuples(KEYS, st.floats(0.0, LOAD_MAX), st.floats(1e-4, 1.0)), max_size=30)


@given(ENTRIES)
def test_chunk_round_trip(
    entries: list[tuple[str, float, float]],
) -> None:
    unpacked = unpack_chunk(pack_chunk(entries))
    assert [key for key, _, _ in unpacked] == [key for key, _, _ in entries]
    for (_, mean, weight), (_, decoded_mean, decoded_weight) in zip(entries, unpacked, strict=True):
        # A mean is stored as a 32-bit float, and a weight as a 16-bit fraction that is never zero.
        assert decoded_mean == pytest.approx(mean, rel=1e-6, abs=1e-37)
        assert decoded_weight == pytest.approx(weight, abs=1e-5)
        assert decoded_weight > 0.0
    raw = zlib.decompress(pack_chunk(entries))
    # `entry_bytes` is an upper bound. The 4 bytes hold the number of entries.
    assert len(raw) <= 4 + sum(entry_bytes(key) for key, _, _ in entries)


@given(st.binary(max_size=200))
def test_invalid_chunk_yields_no_entries(noise: bytes) -> None:
    assert unpack_chunk(noise) == []
    # Noise that does decompress may decode to anything, but must not raise.
    assert isinstance(unpack_chunk(zlib.compress(noise)), list)


def test_truncated_or_oversized_chunk_yields_no_entries() -> None:
    content = pack_chunk([("s", 1.0, 1.0)])
    assert unpack_chunk(content[:-1]) == []
    assert unpack_chunk(zlib.compress(bytes(8 * CHUNK_BYTES_MAX))) == []


def record_chunk(
    state: ClusterState,
    number: int,
    chunk: bytes = b"x",
    *,
    sweep_ms: int = 7,
    is_last: bool = False,
) -> commands.Outcome:
    return state.apply(
        commands.RecordLoads(
            namespace=NS, sweep_ms=sweep_ms, number=number, chunk=chunk, is_last=is_last
        )
    )


def test_a_new_checkpoint_replaces_the_old_one_only_when_its_last_chunk_arrives() -> None:
    state = state_with(executors=3, shards=12)
    record_chunk(state, number=0, chunk=b"a", is_last=True)
    assert namespace_of(state).saved_loads == SavedLoads(
        complete=LoadCheckpoint(at_ms=7, chunks=(b"a",))
    )
    record_chunk(state, number=0, chunk=b"b", sweep_ms=8)
    record_chunk(state, number=1, chunk=b"c", sweep_ms=8)
    assert namespace_of(state).saved_loads == SavedLoads(
        LoadCheckpoint(at_ms=7, chunks=(b"a",)), LoadCheckpoint(at_ms=8, chunks=(b"b", b"c"))
    )
    record_chunk(state, number=2, chunk=b"d", sweep_ms=8, is_last=True)
    assert namespace_of(state).saved_loads == SavedLoads(
        LoadCheckpoint(at_ms=8, chunks=(b"b", b"c", b"d"))
    )


# After chunk 0 of checkpoint 7: a gap, a chunk of another checkpoint, and a negative number.
@pytest.mark.parametrize(("number", "sweep_ms"), [(2, 7), (1, 8), (-1, 7)])
def test_out_of_sequence_chunk_is_refused(number: int, sweep_ms: int) -> None:
    state = state_with(executors=3, shards=12)
    # `record_chunk` uses a `sweep_ms` of 7 by default.
    record_chunk(state, number=0)
    before = namespace_of(state).saved_loads
    outcome = record_chunk(state, number, sweep_ms=sweep_ms)
    assert isinstance(outcome, commands.Refused)
    assert outcome.reason is Reason.CONFLICT
    assert namespace_of(state).saved_loads is before


def test_chunks_are_bounded_in_size_and_number() -> None:
    state = state_with(executors=3, shards=12)
    outcome = record_chunk(state, number=0, chunk=bytes(CHUNK_BYTES_MAX + 1))
    assert isinstance(outcome, commands.Refused)
    assert outcome.reason is Reason.INVALID
    for number in range(CHUNKS_MAX):
        assert isinstance(record_chunk(state, number, bytes(1)), commands.Applied)
    outcome = record_chunk(state, CHUNKS_MAX)
    assert isinstance(outcome, commands.Refused)
    assert outcome.reason is Reason.QUOTA_EXCEEDED


def test_recording_a_checkpoint_does_not_advance_the_revision() -> None:
    state = state_with(executors=3, shards=12)
    before = (state.next_revision, namespace_of(state).revision)
    apply_ok(
        state, commands.RecordLoads(namespace=NS, sweep_ms=1, number=0, chunk=b"x", is_last=True)
    )
    assert (state.next_revision, namespace_of(state).revision) == before
