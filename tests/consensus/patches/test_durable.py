"""The `durable` patch: state is synced before messages are sent, and survives a restart.

A patch is one of our corrections to PySyncObj, the Raft library. `without` omits patches, to show
the defect that each corrects. `Harness` runs member n1 of three on a manual clock, and the test
plays n2 and n3. `SimDisk` is an in-memory disk, and a second `Harness` on the same one is a
restart. A log starts with a placeholder (index 1, term 0).

Each `step` ends with a sync, and only then is the outbox sent. Messages that need not wait for the
sync go to the callback `raft.send_early` instead.
"""

import math

import pytest

from coordinator.consensus import ConsensusError, Membership
from coordinator.consensus.patches.durable import DurableLog
from coordinator.consensus.storage.disk import JournalRefused
from coordinator.consensus.storage.journal import (
    CHUNK_BYTES,
    CHUNKS_PER_STEP_MAX,
    DELETES_PER_STEP_MAX,
    Journal,
)
from tests.consensus.cluster import (
    Cluster,
    running_cluster,
)
from tests.consensus.harness import Harness, entry
from tests.sim.disk import Fault, PowerCut, SimDisk

# Sync before send.


def test_a_vote_is_synced_before_it_is_sent():
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    harness.step()
    harness.receive_vote_request("n2", term=5)
    assert disk.term_and_vote == (0, None)
    harness.step()
    assert harness.take_voted_terms() == [5]
    assert disk.term_and_vote == (5, "n2")


def test_a_restarted_node_gives_no_second_vote_in_a_term():
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    harness.receive_vote_request("n2", term=5)
    harness.step()
    assert harness.take_voted_terms() == [5]
    restarted = Harness(disk=disk)
    restarted.receive_vote_request("n3", term=5)
    restarted.step()
    assert restarted.take_voted_terms() == []


def test_without_durable_a_restarted_node_votes_twice():
    disk = SimDisk("n1")
    harness = Harness(without=["durable"], disk=disk)
    harness.receive_vote_request("n2", term=5)
    harness.step()
    assert harness.take_voted_terms() == [5]
    restarted = Harness(without=["durable"], disk=disk)
    restarted.receive_vote_request("n3", term=5)
    restarted.step()
    assert restarted.take_voted_terms() == [5]


def test_acknowledged_entries_survive_a_restart():
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    harness.receive_append(term=3, entries=[entry(index=2, term=3), entry(index=3, term=3)])
    harness.step()
    assert harness.take_acked_indexes("n2") == [3]
    restarted = Harness(disk=disk)
    assert restarted.log_terms_by_index() == harness.log_terms_by_index() == {1: 0, 2: 3, 3: 3}
    assert restarted.engine.term == 3
    assert restarted.engine.commit_index == 1


@pytest.mark.parametrize(
    ("fault", "stored_log"),
    [(Fault.POWER_CUT_BEFORE_WRITE, {1: 0}), (Fault.POWER_CUT_AFTER_WRITE, {1: 0, 2: 3})],
)
def test_a_follower_that_loses_power_during_the_sync_has_acknowledged_nothing(fault, stored_log):
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    # The term is stored first, because a new term alone would hold back all messages.
    harness.receive_append(term=3)
    harness.step()
    harness.discard_sent()
    sent_before_sync = {}
    harness.raft.send_early = sent_before_sync.update
    disk.fail_next_commit(fault)
    harness.receive_append(term=3, entries=[entry(index=2, term=3)])
    with pytest.raises(PowerCut):
        harness.step()
    assert sent_before_sync == {}
    assert harness.take_acked_indexes("n2") == [2]  # still in the outbox, and lost with the process
    assert Harness(disk=disk).log_terms_by_index() == stored_log


@pytest.mark.parametrize(
    ("fault", "stored_term", "stored_log"),
    [(Fault.POWER_CUT_BEFORE_WRITE, 0, {1: 0}), (Fault.POWER_CUT_AFTER_WRITE, 3, {1: 0, 2: 3})],
)
def test_a_new_term_and_its_entries_are_stored_together(fault, stored_term, stored_log):
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    harness.step()
    disk.fail_next_commit(fault)
    harness.receive_append(term=3, entries=[entry(index=2, term=3)])
    with pytest.raises(PowerCut):
        harness.step()
    restarted = Harness(disk=disk)
    assert restarted.engine.term == stored_term
    assert restarted.log_terms_by_index() == stored_log


def test_a_conflict_also_truncates_the_log_on_disk():
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    harness.receive_append(
        term=3, entries=[entry(index=2, term=3), entry(index=3, term=3), entry(index=4, term=3)]
    )
    harness.step()
    harness.receive_append(
        term=4, leader="n3", entries=[entry(index=3, term=4)], prev_index=2, prev_term=3
    )
    harness.step()
    assert disk.terms_by_index() == harness.log_terms_by_index() == {1: 0, 2: 3, 3: 4}


def test_only_a_leaders_appends_are_sent_before_the_sync():
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    harness.become_leader()
    early_recipients, stored_counts_at_send = [], []

    def record_early_send(outbox):
        early_recipients.append(sorted(outbox))
        stored_counts_at_send.append(len(disk.entries))

    harness.raft.send_early = record_early_send
    stored_before = len(disk.entries)
    harness.propose(b"x")
    harness.step()
    assert early_recipients == [["n2", "n3"]]
    assert stored_counts_at_send == [stored_before]
    assert len(disk.entries) == stored_before + 1

    # Any other message to a peer, here a `probe_ack`, makes that peer's appends wait too.
    harness.receive_ack("n2")
    harness.propose(b"y")
    harness.raft.send("n2", {"type": "probe_ack", "id": 1, "term": harness.engine.term})
    harness.step()
    assert early_recipients[1] == ["n3"]
    sent_after_sync = harness.take_sent("n2")
    assert {message["type"] for message in sent_after_sync} == {"probe_ack", "append_entries"}


def test_a_leader_counts_itself_only_for_synced_entries():
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    harness.become_leader()
    harness.raft.send_early = lambda _outbox: None
    committed = harness.engine.commit_index
    disk.is_full = True
    harness.propose(b"x")
    harness.step()
    harness.receive_ack("n2")  # n2 has the entry, but the leader's own sync failed
    harness.advance(0.3)
    assert harness.engine.commit_index == committed
    assert harness.proposal_results == []


def test_votes_and_new_terms_are_never_sent_before_the_sync():
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    early = []
    harness.raft.send_early = early.append
    harness.step()
    harness.receive_vote_request("n2", term=5)
    harness.step()
    assert harness.take_voted_terms() == [5]
    harness.receive_append(term=6, entries=[entry(index=2, term=6)])
    harness.step()
    assert harness.take_append_responses("n2")
    assert [outbox for outbox in early if outbox] == []


def test_a_sole_voter_syncs_its_new_term_before_it_sends_entries_to_a_learner():
    """A learner is a new member that receives entries but does not vote yet."""
    disk = SimDisk("n1")
    harness = Harness(without=["pre-vote"], disk=disk)
    members = Membership(version=1, addresses={"n1": "n1:1", "n2": "n2:1"}, learner="n2")
    harness.raft.set_members(latest=members, committed=members)
    harness.discard_sent()
    stored_terms_at_send = set()

    def record_stored_term(outbox):
        if outbox:
            stored_term, _vote = disk.term_and_vote
            stored_terms_at_send.add(stored_term)

    harness.raft.send_early = record_stored_term
    harness.advance(1.5)
    harness.propose()
    harness.step()
    assert stored_terms_at_send == {harness.engine.term}


# Restart.


def run_compacting_leader(disk):
    """Run a leader on `disk` that commits 30 values, and takes a snapshot every 10 entries."""
    harness = Harness(disk=disk, compaction_min_entries=10)
    harness.become_leader()
    harness.commit_one_by_one(30)
    return harness


def test_a_restart_restores_the_snapshot_and_then_replays_the_rest_of_the_log():
    disk = SimDisk("n1")
    harness = run_compacting_leader(disk)
    snapshot_index = harness.raft.snapshots.index
    assert snapshot_index > 10
    assert harness.engine.first_index < snapshot_index
    restarted = Harness(disk=disk)
    assert restarted.engine.applied_index == restarted.engine.commit_index == snapshot_index
    assert restarted.machine.values == harness.machine.values[: len(restarted.machine.values)]
    assert len(restarted.machine.values) > 5
    assert restarted.engine.log[-1] == harness.engine.log[-1]
    restarted.become_leader()
    assert restarted.machine.values == harness.machine.values


def test_a_restarted_node_keeps_compacting():
    disk = SimDisk("n1")
    for number in range(4):
        harness = run_compacting_leader(disk)
        assert len(harness.machine.values) == 30 * (number + 1)
        assert len(disk.entries) < 40  # without compaction, each run would add 31
        # The current snapshot, and one being written or deleted.
        assert len({snapshot_index for snapshot_index, _chunk_number in disk.chunks}) <= 2


def test_an_installed_snapshot_is_synced_before_it_is_acknowledged():
    disk = SimDisk("n1")
    source = run_compacting_leader(SimDisk("n2"))
    encoded = bytes(source.raft.snapshots._encoded)
    harness = Harness(disk=disk)
    harness.receive_append(term=1)
    harness.step()
    harness.discard_sent()
    harness.receive_snapshot(encoded, leader="n2", term=1, chunk_count=1, commit_index=1)
    harness.step()
    assert harness.take_acked_indexes("n2") == [source.raft.snapshots.index]
    assert disk.snapshot is not None
    restarted = Harness(disk=disk)
    assert restarted.machine.values == harness.machine.values
    assert restarted.machine.values
    assert restarted.engine.applied_index == harness.engine.applied_index
    assert restarted.log_terms_by_index() == harness.log_terms_by_index()
    assert len(restarted.log_terms_by_index()) == 2  # a snapshot carries its last two entries


def test_a_large_snapshot_is_written_in_batches_and_deleted_once_it_is_replaced():
    disk = SimDisk("n1")
    journal = Journal(disk, disk.load())
    for index in range(1, 20):
        journal.add(*entry(index=index, term=1))
    journal.snapshot_storage.put(b"x" * (CHUNK_BYTES * 10), index=15, at_once=False)
    steps = 0
    while journal.snapshot_storage.is_busy:
        assert disk.snapshot is None
        journal.sync()
        steps += 1
    assert steps == math.ceil(10 / CHUNKS_PER_STEP_MAX) > 1
    assert disk.load().snapshot == b"x" * (CHUNK_BYTES * 10)
    journal.snapshot_storage.put(b"y", index=18, at_once=False)
    while journal.is_behind:
        journal.sync()
    assert disk.chunks == {(18, 0): b"y"}  # keyed by (snapshot index, chunk number)


def test_a_long_truncation_is_written_in_batches():
    disk = SimDisk("n1")
    journal = Journal(disk, disk.load())
    count = 3 * DELETES_PER_STEP_MAX
    for index in range(1, count + 1):
        journal.add(*entry(index=index, term=1))
    journal.sync()
    journal.keep_tail = 2  # the fewest entries that a deletion may leave
    journal.deleteEntriesTo(count - 10)  # all but the last ten
    stored_counts = []
    while journal.is_behind:
        journal.sync()
        stored_counts.append(len(disk.entries))
    assert stored_counts == [count - DELETES_PER_STEP_MAX, count - 2 * DELETES_PER_STEP_MAX, 10]


# Journals refused at startup.


def test_an_unreadable_snapshot_is_rejected_with_the_journal_path_and_advice():
    disk = SimDisk("n1")
    run_compacting_leader(disk)
    chunk_id = next(iter(disk.chunks))
    disk.chunks[chunk_id] = disk.chunks[chunk_id][:-1] + b"?"
    with pytest.raises(
        JournalRefused, match=r"sim:n1: its snapshot is invalid: .*move the directory aside"
    ):
        Harness(disk=disk)


@pytest.mark.parametrize(
    ("damage", "expected"),
    [
        (lambda disk: disk.entries.clear(), "its log is missing"),
        (lambda disk: setattr(disk, "term_and_vote", (0, None)), "above the stored term"),
        (lambda disk: setattr(disk, "snapshot", None), "does not continue its snapshot"),
    ],
)
def test_an_inconsistent_log_is_rejected(damage, expected):
    disk = SimDisk("n1")
    run_compacting_leader(disk)
    damage(disk)
    with pytest.raises(JournalRefused, match=expected):
        Harness(disk=disk)
    assert issubclass(JournalRefused, ConsensusError)


def test_nothing_is_persisted_without_a_storage_directory():
    assert not Harness().engine.log.is_durable
    assert Harness(disk=SimDisk("n1")).engine.log.is_durable
    assert not Harness(without=["durable"], disk=SimDisk("n1")).engine.log.is_durable
    assert DurableLog.name == "durable"


async def test_a_single_node_recovers_its_state(tmp_path):
    async with running_cluster(size=1, storage_dir=str(tmp_path)) as cluster:
        node = await cluster.wait_for_leader()
        node.set_cluster_id("c1")  # synced in the next step
        for number in range(3):
            await node.propose(f"v{number}".encode())
        await cluster.stop_node("n1")
        await cluster.start_node("n1")
        restarted = await cluster.wait_for_leader()
        assert await restarted.propose(b"v3") == 4  # the fourth value
        assert cluster.machines["n1"].values == ["v0", "v1", "v2", "v3"]
        assert (restarted.status().storage, restarted.status().cluster_id) == ("journal", "c1")


async def test_an_unusable_directory_fails_at_construction(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(ConsensusError, match="cannot be used"):
        await Cluster(size=1, storage_dir=str(tmp_path / "file")).start_node("n1")
