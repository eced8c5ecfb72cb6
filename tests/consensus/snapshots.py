"""Encodes and decodes Raft snapshots in one call, for tests that send or inspect them.

The product does this in slices, one *part* of the serialized state at a time.
"""

from coordinator.consensus.storage.snapshot_format import (
    LastEntries,
    SnapshotReader,
    SnapshotWriter,
)
from tests.consensus.harness import entry


def encode_snapshot(entries: LastEntries, *parts: bytes) -> bytes:
    """Encode the parts of a state, with the last two log entries that it covers."""
    writer = SnapshotWriter(entries)
    for part in parts:
        writer.add(part)
    writer.close()
    return bytes(writer.encoded)


def encode_snapshot_up_to(index: int, term: int, state: bytes = b"[]") -> bytes:
    """Encode a snapshot whose last two entries, `index` and the one before, are of `term`.

    The default `state` is that of the tests' state machine when empty: a JSON list of no values.
    """
    return encode_snapshot((entry(index - 1, term), entry(index, term)), state)


def decode_snapshot(data: bytes) -> tuple[LastEntries, bytes]:
    """Return a snapshot's last two entries and its state. Raises Malformed."""
    reader = SnapshotReader()
    reader.feed(data)
    return reader.covered(), b"".join(reader.parts())
