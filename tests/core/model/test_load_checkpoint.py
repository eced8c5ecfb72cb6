"""Encoding of load chunks, and their assembly into checkpoints.

The leader passes smoothed shard loads to the next leader in a checkpoint of numbered, compressed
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
from coordinator.core.tracking.loads.tracker import LOAD_MAX
from tests.core.builders import apply_ok, expect_refusal, namespace_of, state_without_executors
from tests.core.command_builders import NS

KEYS = st.text(st.characters(exclude_categories=("Cc", "Cs")), min_size=1, max_size=20)
ENTRIES = st.lists(st.tuples(KEYS, st.floats(0.0, LOAD_MAX), st.floats(1e-4, 1.0)), max_size=30)


@given(ENTRIES)
def test_chunk_round_trip(entries: list[tuple[str, float, float]]) -> None:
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
    # This chunk is well formed, but would expand to far more than a chunk may hold.
    huge_key = "k" * (8 * CHUNK_BYTES_MAX)
    assert unpack_chunk(pack_chunk([(huge_key, 1.0, 1.0)])) == []


def chunk_command(
    *, sweep_ms: int, number: int, chunk: bytes = b"x", is_last: bool = False
) -> commands.RecordLoads:
    return commands.RecordLoads(
        namespace=NS, sweep_ms=sweep_ms, number=number, chunk=chunk, is_last=is_last
    )


def test_a_new_checkpoint_replaces_the_old_one_only_when_its_last_chunk_arrives() -> None:
    state = state_without_executors()
    namespace = namespace_of(state)
    apply_ok(state, chunk_command(sweep_ms=7, number=0, chunk=b"a", is_last=True))
    old = LoadCheckpoint(at_ms=7, chunks=(b"a",))
    assert namespace.saved_loads == SavedLoads(complete=old)

    apply_ok(state, chunk_command(sweep_ms=8, number=0, chunk=b"b"))
    apply_ok(state, chunk_command(sweep_ms=8, number=1, chunk=b"c"))
    partial = LoadCheckpoint(at_ms=8, chunks=(b"b", b"c"))
    assert namespace.saved_loads == SavedLoads(complete=old, partial=partial)

    apply_ok(state, chunk_command(sweep_ms=8, number=2, chunk=b"d", is_last=True))
    new = LoadCheckpoint(at_ms=8, chunks=(b"b", b"c", b"d"))
    assert namespace.saved_loads == SavedLoads(complete=new)


@pytest.mark.parametrize(
    "second_chunk",
    [
        pytest.param(chunk_command(sweep_ms=7, number=2), id="gap"),
        pytest.param(chunk_command(sweep_ms=8, number=1), id="another checkpoint"),
        pytest.param(chunk_command(sweep_ms=7, number=-1), id="negative number"),
    ],
)
def test_out_of_sequence_chunk_is_refused(second_chunk: commands.RecordLoads) -> None:
    state = state_without_executors()
    apply_ok(state, chunk_command(sweep_ms=7, number=0))
    before = namespace_of(state).saved_loads
    assert expect_refusal(state, second_chunk).reason is Reason.CONFLICT
    assert namespace_of(state).saved_loads is before


def test_chunks_are_bounded_in_size_and_number() -> None:
    state = state_without_executors()
    too_large = chunk_command(sweep_ms=7, number=0, chunk=bytes(CHUNK_BYTES_MAX + 1))
    assert expect_refusal(state, too_large).reason is Reason.INVALID
    for number in range(CHUNKS_MAX):
        assert isinstance(state.apply(chunk_command(sweep_ms=7, number=number)), commands.Applied)
    one_too_many = chunk_command(sweep_ms=7, number=CHUNKS_MAX)
    assert expect_refusal(state, one_too_many).reason is Reason.QUOTA_EXCEEDED


def test_recording_a_checkpoint_does_not_advance_the_revision() -> None:
    state = state_without_executors()
    before = (state.next_revision, namespace_of(state).revision)
    apply_ok(state, chunk_command(sweep_ms=7, number=0, is_last=True))
    assert (state.next_revision, namespace_of(state).revision) == before
