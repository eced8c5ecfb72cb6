"""The `snapshot-cap` patch: snapshots are sent in bounded steps and count only once installed.

A patch is one of our corrections to PySyncObj, the Raft library. `without` omits patches, to show
the defect that each corrects. `Harness` runs member n1 of three on a manual clock, and the test
plays n2 and n3. Its `engine` is the Raft library's object, with the term and the log. A log starts
with a placeholder at index 1. A snapshot carries the last two entries that it covers.
`raft.snapshots._encoded` is the member's own newest snapshot.

Unless its arguments say otherwise, `receive_append` delivers entries from the leader n2 in term 1,
which follow the placeholder entry at index 1 and are not committed.
"""

import pytest

from coordinator.consensus.base.adapter import SUCCESS, Member
from coordinator.consensus.patches.install_snapshot import CHUNKS_PER_STEP_MAX, KEEP_FACTOR
from tests.consensus.harness import TICK_S, Harness, SnapshotChunk, entry
from tests.consensus.snapshots import encode_snapshot_up_to

STATE = b'["snapshot"]'
"""The state machine's list of values, as JSON. Ordinary entries add the value "x"."""


def follower_with_entries_2_to_5(without=()):
    """Return n1 after it has acknowledged these entries of n2 in term 1. None is committed."""
    harness = Harness(without=without)
    harness.receive_append(entries=[entry(index=index, term=1) for index in (2, 3, 4, 5)])
    harness.step()
    assert harness.take_acked_indexes("n2") == [5]
    assert harness.engine.commit_index == 1
    return harness


@pytest.mark.parametrize(
    ("without", "commit"), [((), 1), (("snapshot-cap",), 5)], ids=["patched", "unpatched"]
)
def test_only_the_patch_keeps_an_incomplete_snapshot_from_committing_entries(without, commit):
    harness = follower_with_entries_2_to_5(without)
    # A leader whose snapshot is not ready yet sends None in place of a chunk.
    harness.receive_snapshot_chunk(None, leader="n3", term=2, commit_index=9)
    assert harness.engine.commit_index == commit
    first = SnapshotChunk(b"x", is_first=True, is_last=False)
    harness.receive_snapshot_chunk(first, leader="n3", term=2, commit_index=9)
    assert harness.engine.commit_index == commit


def test_an_installed_snapshot_replaces_state_and_log_and_is_acknowledged():
    harness = follower_with_entries_2_to_5()
    encoded = encode_snapshot_up_to(index=8, term=2, state=STATE)
    harness.receive_snapshot(encoded, leader="n3", term=2)
    assert harness.machine.values == ["snapshot"]
    assert harness.log_terms_by_index() == {7: 2, 8: 2}
    assert (harness.engine.commit_index, harness.engine.applied_index) == (8, 8)
    assert harness.take_acked_indexes("n3") == [8]


@pytest.mark.parametrize(
    ("without", "acks"), [((), 0), (("snapshot-cap",), 1)], ids=["patched", "unpatched"]
)
def test_only_the_patch_keeps_a_corrupt_snapshot_from_being_acknowledged(without, acks):
    harness = follower_with_entries_2_to_5(without)
    encoded = bytearray(encode_snapshot_up_to(index=8, term=2, state=STATE))
    encoded[-1] ^= 1
    harness.receive_snapshot(bytes(encoded), leader="n3", term=2, commit_index=1)
    assert harness.machine.values == []
    assert harness.engine.log[-1] == entry(index=5, term=1)
    assert len(harness.take_acked_indexes("n3")) == acks


def test_a_snapshot_the_machine_cannot_restore_is_never_acknowledged(caplog):
    harness = follower_with_entries_2_to_5()
    encoded = encode_snapshot_up_to(index=8, term=2, state=b"not json")
    harness.receive_snapshot(encoded, leader="n3", term=2)
    assert [record.getMessage() for record in caplog.records] == [
        "snapshot_refused why='not restored'"
    ]
    assert harness.engine.log[-1] == entry(index=5, term=1)
    assert harness.engine.applied_index == 1
    assert harness.take_acked_indexes("n3") == []


def test_a_snapshot_of_existing_entries_keeps_later_ones(caplog):
    harness = follower_with_entries_2_to_5()
    encoded = encode_snapshot_up_to(index=4, term=1, state=STATE)
    harness.receive_snapshot(encoded, leader="n3", term=1)
    assert caplog.records == []  # no error is logged
    # Entry 5 was acknowledged, and so may be committed.
    assert harness.engine.log[-1] == entry(index=5, term=1)
    assert harness.engine.commit_index == 4
    assert harness.take_acked_indexes("n3") == [4]
    harness.step()
    assert harness.machine.values == ["x", "x", "x"]  # entries 2 to 4, applied from the log


def test_a_snapshot_replaces_entries_that_have_its_index_but_another_term():
    harness = follower_with_entries_2_to_5()
    encoded = encode_snapshot_up_to(index=4, term=2, state=STATE)
    harness.receive_snapshot(encoded, leader="n3", term=2)
    harness.step()
    assert harness.machine.values == ["snapshot"]
    assert harness.log_terms_by_index() == {3: 2, 4: 2}


def test_without_snapshot_cap_a_redundant_snapshot_drops_acknowledged_entries():
    harness = follower_with_entries_2_to_5(without=["snapshot-cap"])
    encoded = encode_snapshot_up_to(index=4, term=1, state=STATE)
    harness.receive_snapshot(encoded, leader="n3", term=1)
    assert harness.engine.log[-1] == entry(index=4, term=1)


def take_chunks_sent_to_n3(harness):
    appends = harness.take_sent("n3", "append_entries")
    return [append["serialized"] for append in appends if "serialized" in append]


def next_chunk_for_n3(harness):
    """Take a chunk from the snapshot store, as a send does. The first call starts the transfer."""
    return SnapshotChunk(*harness.raft.snapshots.getTransmissionData(Member("n3")))


def step_until_compacted(harness):
    for _ in range(4):
        harness.step()
    assert harness.engine.first_index > 2
    harness.discard_sent()


def test_a_leader_sends_a_bounded_number_of_snapshot_chunks_in_one_step():
    harness = Harness(compaction_min_entries=4)
    harness.become_leader()
    harness.raft.snapshots.chunk_bytes = 4
    for _ in range(12):
        harness.propose(b"0123456789")
    harness.step()
    harness.receive_ack("n2")
    harness.step()
    assert [result.code for result in harness.proposal_results] == [SUCCESS] * 12
    step_until_compacted(harness)
    harness.receive_resend_request("n3", after_index=1)  # n3 has nothing
    chunk_counts, content = [], b""
    for _ in range(30):
        harness.now += TICK_S
        harness.step()
        chunks = take_chunks_sent_to_n3(harness)
        chunk_counts.append(len(chunks))
        content += b"".join(data for data, _is_first, _is_last in chunks)
    assert max(chunk_counts) <= CHUNKS_PER_STEP_MAX + 1  # the limit excludes the empty last chunk
    assert sum(chunk_counts) > 20  # so the snapshot needed several steps
    assert content.startswith(harness.raft.snapshots._encoded)


@pytest.mark.parametrize("without", [(), ("snapshot-cap",)], ids=["patched", "unpatched"])
def test_only_the_patch_prevents_a_busy_loop_while_a_snapshot_is_pending(without):
    harness = Harness(without=without, compaction_min_entries=4)
    harness.become_leader()
    for _ in range(12):
        harness.propose()
    harness.step()
    harness.receive_ack("n2")
    step_until_compacted(harness)
    harness.raft.snapshots._encoded = None  # as while the first one is being made
    harness.receive_resend_request("n3", after_index=1)
    harness.engine.replicate()
    empty_chunk_count = len(take_chunks_sent_to_n3(harness))
    if without:
        assert empty_chunk_count > 100
    else:
        assert empty_chunk_count == 1


def commit_and_compact(harness, count):
    """Commit entries with n2 alone, and run enough steps for a compaction."""
    for _ in range(count):
        harness.propose(b"0123456789")
    for _ in range(4):
        harness.step()
        harness.receive_ack("n2")


@pytest.mark.parametrize(
    ("without", "keeps_entries"),
    [((), True), (("snapshot-cap",), False)],
    ids=["patched", "unpatched"],
)
def test_only_the_patch_keeps_the_entries_that_a_slow_receiver_needs_next(without, keeps_entries):
    harness = Harness(without=without, compaction_min_entries=10)
    harness.become_leader()
    commit_and_compact(harness, count=15)
    snapshots = harness.raft.snapshots
    first_snapshot_index = snapshots.index
    snapshots.chunk_bytes = 8
    assert next_chunk_for_n3(harness).is_first
    commit_and_compact(harness, count=15)
    assert snapshots.index > first_snapshot_index  # a newer snapshot was made meanwhile
    # The log must still begin with the last two entries of the snapshot that is being sent.
    assert (harness.engine.first_index == first_snapshot_index - 1) is keeps_entries


def test_a_slow_receiver_does_not_make_the_log_grow_unbounded():
    compaction_entries, batch_entries = 10, 15
    harness = Harness(compaction_min_entries=compaction_entries)
    harness.become_leader()
    commit_and_compact(harness, count=batch_entries)
    harness.raft.snapshots.chunk_bytes = 8
    next_chunk_for_n3(harness)  # n3 gets no further chunk
    most_kept_for_a_receiver = KEEP_FACTOR * compaction_entries
    for _ in range(20):
        commit_and_compact(harness, count=batch_entries)
        assert len(harness.engine.log) <= most_kept_for_a_receiver + 2 * batch_entries


def test_all_chunks_sent_to_a_receiver_belong_to_one_snapshot():
    harness = Harness(compaction_min_entries=10)
    harness.become_leader()
    commit_and_compact(harness, count=15)
    snapshots = harness.raft.snapshots
    snapshots.chunk_bytes = 8
    encoded = snapshots._encoded
    chunks = [next_chunk_for_n3(harness)]
    commit_and_compact(harness, count=15)
    while not chunks[-1].is_last:
        chunks.append(next_chunk_for_n3(harness))
    assert b"".join(chunk.data for chunk in chunks) == encoded
    assert snapshots._encoded != encoded  # a newer snapshot was made during the transfer
