"""A node exits when it receives an entry or a snapshot in the format of a newer version.

`Harness` runs member n1 of three on a manual clock, and the test plays n2 and n3. Its `engine` is
the Raft library's object, with the term and the log. `raft.fatal` is the reason why the node must
exit.

Unless its arguments say otherwise, `receive_append` delivers entries from the leader n2 in term 1,
which follow the placeholder entry at index 1 and are not committed.
"""

from coordinator.consensus import UnknownEntry
from tests.consensus.harness import Harness, SnapshotChunk, entry
from tests.consensus.snapshots import encode_snapshot_up_to


class OlderMachine:
    """A state machine of an older version, which cannot read the entry `new`."""

    def __init__(self):
        self.values = []

    def apply(self, _index, payload):
        if payload == b"new":
            raise UnknownEntry("format 2")
        self.values.append(payload)

    def snapshot(self):
        return b""

    def restore(self, _data):
        raise AssertionError("the test sends no snapshot")


class MachineThatReadsNoSnapshot:
    """A state machine of an older version, which cannot read any snapshot."""

    def apply(self, _index, _payload):
        raise AssertionError("the test sends no entry")

    def parts(self):
        """Serialize the state, which is empty."""
        return iter(())

    def prepare(self, _parts):
        """Decode a snapshot. The interface requires a generator."""
        yield from ()
        raise UnknownEntry("format 2")


def test_a_node_exits_at_an_unreadable_entry():
    harness = Harness(machine=OlderMachine())
    harness.receive_append(
        entries=[
            entry(index=2, term=1, payload=b"a"),
            entry(index=3, term=1, payload=b"new"),
            entry(index=4, term=1, payload=b"b"),
        ],
        commit_index=4,
    )
    harness.step()
    assert harness.raft.fatal == "entry 3 cannot be read: format 2"
    harness.step()  # even a further step applies nothing after the unreadable entry
    assert harness.machine.values == [b"a"]
    assert harness.engine.applied_index == 2


def test_a_node_exits_at_an_unreadable_snapshot():
    harness = Harness(machine=MachineThatReadsNoSnapshot())
    store = harness.raft.snapshots
    encoded = encode_snapshot_up_to(index=5, term=1)
    # Pass the chunks to the snapshot store, as the library does, and let it start decoding.
    store.setTransmissionData(SnapshotChunk(encoded, is_first=True, is_last=False))
    store.setTransmissionData(SnapshotChunk(b"", is_first=False, is_last=True))
    store.read_slice()
    assert harness.raft.fatal == "a snapshot cannot be read: format 2"
    assert not store.is_received  # the snapshot was discarded
