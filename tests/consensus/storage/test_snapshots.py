"""Raft snapshots are created and read in slices, and a backlog of entries is applied in slices.

`Harness` runs member n1 of three on a manual clock, and the test plays n2 and n3. A snapshot
consists of parts and carries the last two log entries that it covers. It is sent in chunks of
(data, is_first, is_last). `next_node_idx` is the response to an append; with neither `success` nor
`reset`, it is only a keepalive.

`lead` makes n1 the leader, and `follow` delivers an append from another leader, with entries built
by `entry(index, term)`. `sent` returns the matching messages and empties the outbox.
`harness.log()` shows the log as (index, term). `harness.raft.snapshots` is the snapshot store,
whose `index` is the last entry that its snapshot covers. Its `getTransmissionData(peer)` returns
the next chunk for that peer. A log is compacted once it exceeds `compaction_min_entries`.
"""

import pytest

from coordinator.consensus.base.adapter import SUCCESS, Member
from coordinator.consensus.base.codec import Malformed
from coordinator.consensus.storage.snapshot_format import (
    PART_BYTES_MAX,
    SnapshotReader,
    SnapshotWriter,
)
from coordinator.consensus.storage.snapshots import SLICE_EVERY_S
from tests.consensus.harness import Harness, entry
from tests.consensus.patches.test_replication import acknowledgements, send_snapshot

LAST_TWO_ENTRIES = (entry(7, 2), entry(8, 2))


class SlicedMachine:
    """A state machine with one snapshot part per value. It counts the parts written and read."""

    def __init__(self):
        self.values = []
        self.written = self.read = 0

    def apply(self, _index, payload):
        self.values.append(payload.decode())
        return len(self.values)

    def parts(self):
        return self._parts(tuple(self.values))

    def _parts(self, values):
        for value in values:
            self.written += 1
            yield value.encode()

    def prepare(self, parts):
        """Read one part per slice, and return the function that installs the new state."""
        values = []
        for part in parts:
            if part == b"poison":
                raise ValueError(part)
            values.append(part.decode())
            self.read += 1
            yield
        return lambda: setattr(self, "values", values)


def encoded(*values):
    """Encode a snapshot with one part per value."""
    writer = SnapshotWriter(LAST_TWO_ENTRIES)
    for value in values:
        writer.add(value.encode())
    writer.close()
    return bytes(writer.encoded)


def run_one_slice(harness):
    harness.now += SLICE_EVERY_S * 1.5
    harness.step()


def leader_creating_snapshot(count):
    """A leader that has applied enough entries for a snapshot to be due."""
    # The log also holds a placeholder and a no-op.
    harness = Harness(machine=SlicedMachine(), compaction_min_entries=count + 2)
    harness.lead()
    commit(harness, *[f"value {number}" for number in range(count)])
    commit(harness, "one too many")
    return harness


def commit(harness, *values):
    """Propose the values and commit them with the acknowledgement of n2."""
    harness.results.clear()
    for value in values:
        harness.propose(value.encode())
    harness.step()
    harness.acknowledge("n2")
    harness.step()
    assert [error for _, error in harness.results] == [SUCCESS] * len(values)


# Creating


def test_the_log_is_truncated_only_after_the_last_slice():
    harness = leader_creating_snapshot(count=12)
    store = harness.raft.snapshots
    assert store.is_creating
    while store.is_creating:
        assert harness.engine.first_index == 1
        assert store.size_bytes == 0
        before = harness.machine.written
        run_one_slice(harness)
        assert harness.machine.written <= before + 1
    assert harness.engine.first_index == store.index - 1
    assert store.size_bytes > 0


def test_no_further_slice_runs_before_the_interval_has_passed():
    harness = leader_creating_snapshot(count=12)
    parts_before = harness.machine.written
    for _ in range(20):
        harness.step()  # no time goes by
    assert harness.machine.written <= parts_before + 1


def test_a_snapshot_holds_the_state_at_its_start():
    harness = leader_creating_snapshot(count=12)
    store = harness.raft.snapshots
    begun_at = harness.engine.applied_index
    values = [value.encode() for value in harness.machine.values]
    while store.is_creating:
        commit(harness, "later")
        harness.now += SLICE_EVERY_S
    reader = SnapshotReader()
    reader.feed(bytes(store._encoded))
    assert [*reader.parts()] == values
    _, (_, last_covered_index, _) = reader.covered()
    assert last_covered_index == store.index == begun_at
    assert harness.machine.values[-1] == "later"


def test_an_oversized_log_is_compacted_only_once():
    harness = Harness(machine=SlicedMachine(), compaction_min_bytes=100)
    harness.lead()
    commit(harness, *["x" * 50] * 4)
    while harness.raft.snapshots.is_creating:
        run_one_slice(harness)
    parts_before = harness.machine.written
    for _ in range(10):
        run_one_slice(harness)
    assert harness.machine.written == parts_before == 4  # one snapshot of the four values


def test_the_log_after_a_sent_snapshot_is_kept_until_the_receiver_acknowledges_it():
    harness = leader_creating_snapshot(count=12)
    store, peer = harness.raft.snapshots, Member("n3")
    while store.is_creating:
        run_one_slice(harness)
    sent_index = store.index
    while not store.getTransmissionData(peer)[2]:  # until is_last
        pass
    assert not store.is_sending
    commit(harness, *["more"] * 14)
    while store.is_creating:
        run_one_slice(harness)
    assert store.index > sent_index
    assert harness.engine.first_index == sent_index - 1
    harness.acknowledge("n3", sent_index)
    assert store.oldest_needed_index() is None


def test_a_deposed_leader_keeps_no_log_for_receivers():
    harness = leader_creating_snapshot(count=12)
    store = harness.raft.snapshots
    while store.is_creating:
        run_one_slice(harness)
    store.getTransmissionData(Member("n3"))
    assert store.oldest_needed_index() is not None
    harness.follow(term=9, leader="n2", prev=(harness.engine.last_index, harness.engine.last_term))
    harness.step()
    assert store.oldest_needed_index() is None


# Reading


def follower_with_received_snapshot(*values):
    """A follower of n3 that has just received the last chunk of a snapshot up to index 8."""
    harness = Harness(machine=SlicedMachine())
    harness.follow(term=2, leader="n3")
    harness.sent()
    send_snapshot(harness, encoded(*values))
    return harness


def heartbeat(harness, leader="n3", term=2, last=8):
    """Deliver an empty append from a leader whose log is committed up to `last`."""
    harness.follow(term=term, leader=leader, prev=(last, 2), commit=last)


VALUES = [f"value {number}" for number in range(6)]


def test_a_snapshot_is_read_one_slice_at_a_time_and_installed_by_the_next_append():
    harness = follower_with_received_snapshot(*VALUES)
    while not harness.raft.snapshots.is_read:
        before = harness.machine.read
        run_one_slice(harness)
        assert harness.machine.read <= before + 1
        assert harness.machine.values == []
    assert acknowledgements(harness) == []
    heartbeat(harness)
    assert harness.machine.values == VALUES
    assert harness.log() == [(7, 2), (8, 2)]
    assert (harness.engine.commit_index, harness.engine.applied_index) == (8, 8)
    assert [ack["next_node_idx"] for ack in acknowledgements(harness)] == [9]


def test_a_node_sends_only_keepalives_while_reading_a_snapshot():
    harness = follower_with_received_snapshot(*VALUES)
    harness.sent()
    for _ in range(3):
        harness.now += 0.4
        heartbeat(harness)
    messages = harness.sent("n3", "next_node_idx")
    assert [(m["success"], m["reset"]) for m in messages] == [(False, False)] * 3
    assert harness.engine.election_deadline_s > harness.now + 0.4
    assert harness.engine.commit_index == 1
    assert harness.raft.leader == "n3"


def test_every_chunk_is_answered_with_a_keepalive():
    harness = Harness(machine=SlicedMachine())
    harness.follow(term=2, leader="n3")
    harness.sent()
    send_snapshot(harness, encoded(*VALUES), parts=4)
    messages = harness.sent("n3", "next_node_idx")
    # Four chunks and the empty last one.
    assert [(m["success"], m["reset"]) for m in messages] == [(False, False)] * 5


def test_a_new_leaders_append_installs_the_previous_leaders_snapshot():
    harness = follower_with_received_snapshot(*VALUES)
    heartbeat(harness, leader="n2", term=5)
    while not harness.raft.snapshots.is_read:
        run_one_slice(harness)
    heartbeat(harness, leader="n2", term=5)
    assert harness.machine.values == VALUES
    (ack,) = [m for m in harness.sent("n2", "next_node_idx") if m["success"]]
    assert ack["next_node_idx"] == 9


def test_a_stale_leaders_append_installs_nothing():
    harness = follower_with_received_snapshot(*VALUES)
    heartbeat(harness, leader="n2", term=5)
    while not harness.raft.snapshots.is_read:
        run_one_slice(harness)
    heartbeat(harness, leader="n3", term=2)
    assert harness.machine.values == []


def test_an_unreadable_snapshot_is_discarded_and_requested_again(caplog):
    harness = follower_with_received_snapshot(*VALUES[:3], "poison", *VALUES)
    while harness.raft.snapshots.is_reading:
        run_one_slice(harness)
    assert not harness.raft.snapshots.is_received
    assert [r.getMessage() for r in caplog.records] == ["snapshot_refused why='not restored'"]
    harness.sent()
    heartbeat(harness)
    (response,) = harness.sent("n3", "next_node_idx")
    # `reset` asks the leader to resend.
    assert (response["success"], response["reset"]) == (False, True)
    assert harness.machine.values == []


def test_a_large_redundant_snapshot_is_not_read():
    harness = Harness(machine=SlicedMachine())
    entries = [entry(index, 2) for index in range(2, 9)]
    harness.follow(term=2, leader="n3", entries=entries)
    send_snapshot(harness, encoded(*VALUES))  # covers 8, which is here by now
    assert harness.engine.commit_index == 8
    harness.step()
    assert harness.machine.values == ["x"] * 7  # entries 2 to 8, applied from the log
    assert harness.machine.read == 0


def test_installing_a_snapshot_cancels_the_one_being_created():
    harness = Harness(machine=SlicedMachine(), compaction_min_entries=4)
    entries = [entry(index, 2) for index in range(2, 7)]
    harness.follow(term=2, leader="n3", entries=entries, commit=6)
    harness.step()
    assert harness.raft.snapshots.is_creating
    send_snapshot(harness, encoded("one"))
    while not harness.raft.snapshots.is_read:
        run_one_slice(harness)
    heartbeat(harness)
    assert not harness.raft.snapshots.is_creating
    assert harness.log() == [(7, 2), (8, 2)]


# Encoding


@pytest.mark.parametrize("size", [1, 7, 100_000])
def test_a_snapshot_decodes_with_any_chunking(size):
    data = encoded(*VALUES)
    reader = SnapshotReader()
    for at in range(0, len(data), size):
        reader.feed(data[at : at + size])
    assert reader.covered() == LAST_TWO_ENTRIES
    assert [*reader.parts()] == [value.encode() for value in VALUES]


def test_a_part_beyond_the_limit_is_neither_written_nor_read():
    with pytest.raises(ValueError, match="at most"):
        SnapshotWriter(LAST_TWO_ENTRIES).add(b"x" * (PART_BYTES_MAX + 1))
    with pytest.raises(Malformed):
        # Each part starts with its length in four bytes.
        SnapshotReader().feed((PART_BYTES_MAX + 1).to_bytes(4, "little"))


def test_a_part_that_decompresses_beyond_the_limit_is_rejected(monkeypatch):
    data = encoded("x" * 5000)
    reader = SnapshotReader()
    reader.feed(data)
    monkeypatch.setattr("coordinator.consensus.storage.snapshot_format.PART_BYTES_MAX", 4999)
    with pytest.raises(Malformed):
        next(reader.parts())


def test_trailing_data_after_a_snapshot_is_rejected():
    reader = SnapshotReader()
    with pytest.raises(Malformed):
        reader.feed(encoded("one") + b"more")


# Applying


class SlowMachine(SlicedMachine):
    """A machine whose entries take a millisecond each."""

    harness = None

    def apply(self, index, payload):
        self.harness.now += 0.001
        return super().apply(index, payload)


def test_a_backlog_is_applied_over_many_steps_and_in_order():
    machine = SlowMachine()
    harness = machine.harness = Harness(machine=machine)
    harness.follow(term=2, leader="n3", entries=[entry(i, 2, b"%d" % i) for i in range(2, 1002)])
    harness.follow(term=2, leader="n3", prev=(1001, 2), commit=1001)
    steps = 0
    while harness.engine.is_behind:
        before = len(machine.values)
        harness.step()
        steps += 1
        # The 10 ms budget is checked after each batch of 64 entries.
        assert 0 < len(machine.values) - before <= 100
    assert steps > 9
    assert machine.values == [str(index) for index in range(2, 1002)]
    assert harness.engine.applied_index == harness.engine.commit_index == 1001


def test_the_clock_is_checked_after_each_large_entry():
    machine = SlowMachine()
    harness = machine.harness = Harness(machine=machine)
    entries = [entry(index, 2, b"x" * 100_000) for index in range(2, 22)]
    harness.follow(term=2, leader="n3", entries=entries)
    harness.follow(term=2, leader="n3", prev=(21, 2), commit=21)
    harness.step()
    assert 10 <= len(machine.values) < 20  # the budget is 10 ms; a batch of 64 would apply all 20


def test_steps_in_one_loop_iteration_share_the_apply_budget():
    machine = SlowMachine()
    harness = machine.harness = Harness(machine=machine)
    scheduled_callbacks = []
    harness.engine.call_soon = scheduled_callbacks.append
    harness.follow(term=2, leader="n3", entries=[entry(i, 2, b"%d" % i) for i in range(2, 502)])
    harness.follow(term=2, leader="n3", prev=(501, 2), commit=501)
    while harness.engine.is_behind:
        harness.step()
        applied = len(machine.values)
        harness.step()
        # A second step in the same iteration applies nothing, unless it ends the backlog.
        assert len(machine.values) == applied or not harness.engine.is_behind
        for callback in scheduled_callbacks:  # the next iteration of the event loop
            callback()
        scheduled_callbacks.clear()
    assert machine.values == [str(index) for index in range(2, 502)]


def test_steps_in_one_loop_iteration_share_one_slice():
    harness = follower_with_received_snapshot(*VALUES)
    scheduled_callbacks = []
    harness.raft.snapshots.call_soon = scheduled_callbacks.append
    while not harness.raft.snapshots.is_read:
        before = harness.machine.read
        for _ in range(3):
            run_one_slice(harness)
        assert harness.machine.read <= before + 1
        for callback in scheduled_callbacks:  # the next iteration of the event loop
            callback()
        scheduled_callbacks.clear()
    heartbeat(harness)
    assert harness.machine.values == VALUES
