"""The snapshot format: a header, and then length-prefixed, compressed parts.

A snapshot replaces the Raft log up to some entry. It stores the last two entries that it replaces,
which `reader.covered()` returns, and the state as opaque parts.
"""

import pytest

from coordinator.consensus.base.codec import Malformed
from coordinator.consensus.storage.snapshot_format import (
    PART_BYTES_MAX,
    SnapshotReader,
    SnapshotWriter,
)
from tests.consensus.harness import entry
from tests.consensus.snapshots import encode_snapshot

LAST_TWO_ENTRIES = (entry(index=7, term=2), entry(index=8, term=2))
PARTS = [b"part %d" % number for number in range(6)]


@pytest.mark.parametrize("size", [1, 7, 100_000])
def test_a_snapshot_decodes_with_any_chunking(size):
    data = encode_snapshot(LAST_TWO_ENTRIES, *PARTS)
    reader = SnapshotReader()
    for at in range(0, len(data), size):
        reader.feed(data[at : at + size])
    assert reader.covered() == LAST_TWO_ENTRIES
    assert [*reader.parts()] == PARTS


def test_a_part_beyond_the_limit_is_neither_written_nor_read():
    with pytest.raises(ValueError, match="at most"):
        SnapshotWriter(LAST_TWO_ENTRIES).add(b"x" * (PART_BYTES_MAX + 1))
    with pytest.raises(Malformed):
        # Each part starts with its length in four bytes.
        SnapshotReader().feed((PART_BYTES_MAX + 1).to_bytes(4, "little"))


def test_a_part_that_decompresses_beyond_the_limit_is_rejected(monkeypatch):
    data = encode_snapshot(LAST_TWO_ENTRIES, b"x" * 5000)
    reader = SnapshotReader()
    reader.feed(data)
    monkeypatch.setattr("coordinator.consensus.storage.snapshot_format.PART_BYTES_MAX", 4999)
    with pytest.raises(Malformed):
        next(reader.parts())


def test_trailing_data_after_a_snapshot_is_rejected():
    reader = SnapshotReader()
    with pytest.raises(Malformed):
        reader.feed(encode_snapshot(LAST_TWO_ENTRIES, b"one") + b"more")
