"""The `durable` patch: state is synced before the messages that depend on it are sent.

A patch is one of our corrections to PySyncObj, the Raft library. `without` omits patches, to show
the defect that each corrects. `Harness` runs member n1 of three on a manual clock, and the test
plays n2 and n3. Its `engine` is the Raft library's object, with the term and the log. `SimDisk` is
an in-memory disk, and a second `Harness` on the same one is a restart. A log starts with a
placeholder (index 1, term 0).

Each `step` ends with a sync. Messages that need not wait for it go to `raft.send_early`.

Unless its arguments say otherwise, `receive_append` delivers entries from the leader n2 in term 1,
which follow the placeholder entry at index 1 and are not committed.
"""

import pytest

from coordinator.consensus import Membership
from tests.consensus.harness import Harness, entry
from tests.sim.disk import Fault, PowerCut, SimDisk

# Sync before send.


def test_a_vote_is_stored_by_the_step_that_releases_it():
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
    assert harness.take_acked_indexes("n2") == []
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


def test_a_leaders_appends_are_sent_before_its_sync():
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


def test_a_leader_does_not_commit_an_entry_that_it_sent_but_failed_to_sync():
    disk = SimDisk("n1")
    harness = Harness(disk=disk)
    harness.become_leader()
    sent_before_sync = {}
    harness.raft.send_early = sent_before_sync.update
    committed = harness.engine.commit_index
    disk.is_full = True
    harness.propose(b"x")
    harness.step()
    assert "n2" in sent_before_sync
    harness.receive_ack("n2")  # with the leader's own copy, this would be a majority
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
    harness.advance(1.5)  # n1 times out and elects itself, which begins a new term
    harness.propose()
    harness.step()
    assert stored_terms_at_send == {harness.engine.term}
