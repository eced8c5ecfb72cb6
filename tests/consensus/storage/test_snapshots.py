"""Raft snapshots are created and read in slices, one part of the state at a time.

`Harness` runs member n1 of three on a manual clock, and the test plays n2 and n3. Its `engine` is
the Raft library's object, with the term and the log. A snapshot carries the last two log entries
that it covers. `harness.raft.snapshots` is the snapshot store, whose `index` is the last entry that
its snapshot covers. A snapshot is due once the log exceeds `compaction_min_entries`. A log starts
with a placeholder at index 1.

Unless its arguments say otherwise, `receive_append` delivers entries from the leader n2 in term 1,
which follow the placeholder entry at index 1 and are not committed.
"""

import pytest

from coordinator.consensus.base.adapter import SUCCESS, Member
from coordinator.consensus.storage.snapshot_format import SnapshotReader
from coordinator.consensus.storage.snapshots import SLICE_EVERY_S
from tests.consensus.harness import Harness, SnapshotChunk, entry
from tests.consensus.rejoin import receive_rejoin_ack, start_quarantined_member
from tests.consensus.snapshots import encode_snapshot

LAST_TWO_ENTRIES = (entry(index=7, term=2), entry(index=8, term=2))
COMPACTION_ENTRIES = 14


class SlicedMachine:
    """A state machine with one snapshot part per value. It counts the parts written and read."""

    def __init__(self):
        self.values = []
        self.parts_written = self.parts_read = 0

    def apply(self, _index, payload):
        self.values.append(payload.decode())
        return len(self.values)

    def parts(self):
        return self._parts(tuple(self.values))

    def _parts(self, values):
        for value in values:
            self.parts_written += 1
            yield value.encode()

    def prepare(self, parts):
        """Read one part per slice, and return the function that installs the new state."""
        values = []
        for part in parts:
            if part == b"poison":  # lets a test make a snapshot unreadable
                raise ValueError(part)
            values.append(part.decode())
            self.parts_read += 1
            yield
        return lambda: setattr(self, "values", values)


def encode_values(*values):
    """Encode a snapshot up to index 8, with one part per value."""
    return encode_snapshot(LAST_TWO_ENTRIES, *(value.encode() for value in values))


def run_one_slice(harness):
    harness.now += SLICE_EVERY_S * 1.5
    harness.step()


def leader_creating_snapshot():
    """A leader that has applied enough entries for a snapshot to be due."""
    harness = Harness(machine=SlicedMachine(), compaction_min_entries=COMPACTION_ENTRIES)
    harness.become_leader()
    # The log also holds a placeholder and a no-op.
    commit_values(harness, *[f"value {number}" for number in range(COMPACTION_ENTRIES - 2)])
    commit_values(harness, "one too many")
    return harness


def commit_values(harness, *values):
    """Propose the values and commit them with the acknowledgement of n2."""
    harness.proposal_results.clear()
    for value in values:
        harness.propose(value.encode())
    harness.step()
    harness.receive_ack("n2")
    harness.step()
    assert [result.code for result in harness.proposal_results] == [SUCCESS] * len(values)


# Creating


def test_the_log_is_truncated_only_after_the_last_slice():
    harness = leader_creating_snapshot()
    store = harness.raft.snapshots
    assert store.is_creating
    while store.is_creating:
        assert harness.engine.first_index == 1
        assert store.size_bytes == 0
        before = harness.machine.parts_written
        run_one_slice(harness)
        assert harness.machine.parts_written <= before + 1
    assert harness.engine.first_index == store.index - 1
    assert store.size_bytes > 0


def test_no_further_slice_runs_before_the_interval_has_passed():
    harness = leader_creating_snapshot()
    parts_before = harness.machine.parts_written
    for _ in range(20):
        harness.step()  # no time goes by
    assert harness.machine.parts_written <= parts_before + 1


def test_a_snapshot_holds_the_state_at_its_start():
    harness = leader_creating_snapshot()
    store = harness.raft.snapshots
    begun_at = harness.engine.applied_index
    values = [value.encode() for value in harness.machine.values]
    while store.is_creating:
        commit_values(harness, "later")
        harness.now += SLICE_EVERY_S
    reader = SnapshotReader()
    reader.feed(bytes(store._encoded))
    assert [*reader.parts()] == values
    _previous_entry, last_entry = reader.covered()
    _command, last_covered_index, _term = last_entry
    assert last_covered_index == store.index == begun_at
    assert harness.machine.values[-1] == "later"


def test_an_oversized_log_is_compacted_only_once():
    harness = Harness(machine=SlicedMachine(), compaction_min_bytes=100)
    harness.become_leader()
    commit_values(harness, *["x" * 50] * 4)
    while harness.raft.snapshots.is_creating:
        run_one_slice(harness)
    parts_before = harness.machine.parts_written
    for _ in range(10):
        run_one_slice(harness)
    assert harness.machine.parts_written == parts_before == 4  # one snapshot of the four values


def test_the_log_after_a_sent_snapshot_is_kept_until_the_receiver_acknowledges_it():
    harness = leader_creating_snapshot()
    store, peer = harness.raft.snapshots, Member("n3")
    while store.is_creating:
        run_one_slice(harness)
    sent_index = store.index
    while not SnapshotChunk(*store.getTransmissionData(peer)).is_last:  # sends every chunk
        pass
    assert not store.is_sending
    commit_values(harness, *["more"] * COMPACTION_ENTRIES)  # enough for another snapshot
    while store.is_creating:
        run_one_slice(harness)
    assert store.index > sent_index
    assert harness.engine.first_index == sent_index - 1
    harness.receive_ack("n3", index=sent_index)
    assert store.oldest_needed_index() is None


def test_a_deposed_leader_keeps_no_log_for_receivers():
    harness = leader_creating_snapshot()
    store = harness.raft.snapshots
    while store.is_creating:
        run_one_slice(harness)
    store.getTransmissionData(Member("n3"))  # sends the first chunk
    assert store.oldest_needed_index() is not None
    harness.receive_append(
        term=9,
        leader="n2",
        prev_index=harness.engine.last_index,
        prev_term=harness.engine.last_term,
    )
    harness.step()
    assert store.oldest_needed_index() is None


# Reading. A snapshot `is_received` once its last chunk has arrived. The store then `is_reading` it
# until it `is_read`, which means that it is ready to install.


def follower_with_received_snapshot(*values):
    """A follower of n3 that has just received the last chunk of a snapshot up to index 8."""
    harness = Harness(machine=SlicedMachine())
    harness.receive_append(term=2, leader="n3")
    harness.discard_sent()
    harness.receive_snapshot(encode_values(*values), leader="n3", term=2)
    return harness


def receive_empty_append(harness, leader="n3", term=2):
    """Deliver an empty append from a leader whose log is committed up to index 8."""
    harness.receive_append(term=term, leader=leader, prev_index=8, prev_term=2, commit_index=8)


def assert_sent_only_keepalives(harness, count):
    """A keepalive is a response that neither acknowledges entries nor asks for a resend."""
    responses = harness.take_append_responses("n3")
    assert len(responses) == count
    assert not any(response["success"] or response["reset"] for response in responses)


VALUES = [f"value {number}" for number in range(6)]


def test_a_snapshot_is_read_one_slice_at_a_time_and_installed_by_the_next_append():
    harness = follower_with_received_snapshot(*VALUES)
    while not harness.raft.snapshots.is_read:
        before = harness.machine.parts_read
        run_one_slice(harness)
        assert harness.machine.parts_read <= before + 1
        assert harness.machine.values == []
    assert harness.take_acked_indexes("n3") == []
    receive_empty_append(harness)
    assert harness.machine.values == VALUES
    assert harness.log_terms_by_index() == {7: 2, 8: 2}
    assert (harness.engine.commit_index, harness.engine.applied_index) == (8, 8)
    assert harness.take_acked_indexes("n3") == [8]


def test_a_node_sends_only_keepalives_while_reading_a_snapshot():
    harness = follower_with_received_snapshot(*VALUES)
    harness.discard_sent()
    for _ in range(3):
        harness.now += 0.4
        receive_empty_append(harness)
    assert_sent_only_keepalives(harness, count=3)
    # Together the pauses exceed the longest election timeout, 1 s, but each append restarted it.
    assert harness.engine.election_deadline_s > harness.now + 0.4
    assert harness.engine.commit_index == 1
    assert harness.raft.leader == "n3"


def test_every_chunk_is_answered_with_a_keepalive():
    harness = Harness(machine=SlicedMachine())
    harness.receive_append(term=2, leader="n3")
    harness.discard_sent()
    harness.receive_snapshot(encode_values(*VALUES), leader="n3", term=2, chunk_count=4)
    # Four chunks and the empty last one.
    assert_sent_only_keepalives(harness, count=5)


def test_a_new_leaders_append_installs_the_previous_leaders_snapshot():
    harness = follower_with_received_snapshot(*VALUES)
    receive_empty_append(harness, leader="n2", term=5)  # n2 takes over before the snapshot is read
    while not harness.raft.snapshots.is_read:
        run_one_slice(harness)
    receive_empty_append(harness, leader="n2", term=5)
    assert harness.machine.values == VALUES
    assert harness.take_acked_indexes("n2") == [8]


def test_a_stale_leaders_append_installs_nothing():
    harness = follower_with_received_snapshot(*VALUES)
    receive_empty_append(harness, leader="n2", term=5)  # n2 takes over before the snapshot is read
    while not harness.raft.snapshots.is_read:
        run_one_slice(harness)
    receive_empty_append(harness, leader="n3", term=2)
    assert harness.machine.values == []


@pytest.mark.parametrize(
    ("election", "values"), [({}, VALUES), ({"recovery": {}}, [])], ids=["ordinary", "recovery"]
)
def test_a_snapshot_from_a_lost_leader_is_not_installed_after_a_recovery(election, values):
    """The winner of a recovery election may lack committed entries, and write others instead."""
    harness, nonce = start_quarantined_member(machine=SlicedMachine())
    for peer in ("n2", "n3"):
        receive_rejoin_ack(harness, peer, nonce, term=2)
    harness.receive_append(term=2, leader="n3", entries=[entry(index=2, term=2)], commit_index=2)
    harness.advance(0.1)
    assert not harness.raft.is_quarantined
    harness.machine.values.clear()
    harness.receive_snapshot(encode_values(*VALUES), leader="n3", term=2)
    harness.receive("n2", "request_vote", term=5, last_log_index=2, last_log_term=2, **election)
    while harness.raft.snapshots.is_reading:
        run_one_slice(harness)
    receive_empty_append(harness, leader="n2", term=5)
    assert harness.machine.values == values


def test_an_unreadable_snapshot_is_discarded_and_requested_again(caplog):
    harness = follower_with_received_snapshot(*VALUES[:3], "poison", *VALUES)
    while harness.raft.snapshots.is_reading:
        run_one_slice(harness)
    assert not harness.raft.snapshots.is_received
    assert [r.getMessage() for r in caplog.records] == ["snapshot_refused why='not restored'"]
    harness.discard_sent()
    receive_empty_append(harness)
    (response,) = harness.take_append_responses("n3")
    # `reset` asks the leader to resend.
    assert (response["success"], response["reset"]) == (False, True)
    assert harness.machine.values == []


def test_a_large_redundant_snapshot_is_not_read():
    harness = Harness(machine=SlicedMachine())
    entries = [entry(index=index, term=2) for index in range(2, 9)]
    harness.receive_append(term=2, leader="n3", entries=entries)
    harness.receive_snapshot(encode_values(*VALUES), leader="n3", term=2)
    assert harness.engine.commit_index == 8
    harness.step()
    assert harness.machine.values == ["x"] * 7  # entries 2 to 8, applied from the log
    assert harness.machine.parts_read == 0


def test_installing_a_snapshot_cancels_the_one_being_created():
    harness = Harness(machine=SlicedMachine(), compaction_min_entries=4)
    entries = [entry(index=index, term=2) for index in range(2, 7)]
    harness.receive_append(term=2, leader="n3", entries=entries, commit_index=6)
    harness.step()
    assert harness.raft.snapshots.is_creating
    harness.receive_snapshot(encode_values("one"), leader="n3", term=2)
    while not harness.raft.snapshots.is_read:
        run_one_slice(harness)
    receive_empty_append(harness)
    assert not harness.raft.snapshots.is_creating
    assert harness.log_terms_by_index() == {7: 2, 8: 2}


def test_steps_in_one_loop_iteration_share_one_slice():
    harness = follower_with_received_snapshot(*VALUES)
    scheduled_callbacks = []
    harness.raft.snapshots.call_soon = scheduled_callbacks.append
    while not harness.raft.snapshots.is_read:
        before = harness.machine.parts_read
        for _ in range(3):
            run_one_slice(harness)
        assert harness.machine.parts_read <= before + 1
        for callback in scheduled_callbacks:  # the next iteration of the event loop
            callback()
        scheduled_callbacks.clear()
    receive_empty_append(harness)
    assert harness.machine.values == VALUES
