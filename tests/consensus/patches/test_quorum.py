"""Which votes and acknowledgements form a majority, and when the members may change.

`Harness` runs member n1 on a manual clock, and the test plays its peers. Without the pre-vote, n1
starts an election as soon as its timer expires, and votes for itself. A learner is a new member
that receives entries but does not count toward a majority. `changes.plan_remove` returns the new
member list if the change is allowed now, and `changes.append` puts that list in the log. Only a
node with a disk may change the members, so those tests give n1 a `SimDisk`.
"""

import pytest

from coordinator.consensus import ChangeRefused, Membership, NotLeader
from coordinator.consensus.base.adapter import CANDIDATE
from tests.consensus.harness import TICK_S, Harness
from tests.sim.disk import SimDisk


def make_n4_a_learner(harness):
    members = Membership(version=1, addresses=harness.raft.config.peers, learner="n4")
    harness.raft.set_members(latest=members, committed=members)


def start_election(harness):
    """Let a node without pre-vote start an election, and return its term."""
    term = harness.engine.term + 1
    while harness.engine.term < term:
        harness.advance(TICK_S)
    assert harness.engine.role == CANDIDATE
    return term


def test_two_of_four_votes_elect_no_leader():
    harness = Harness(size=4, without=["pre-vote"])
    term = start_election(harness)
    harness.receive("n2", "response_vote", term=term)
    assert not harness.engine.is_leader
    harness.receive("n3", "response_vote", term=term)
    assert harness.engine.is_leader


def test_a_learners_vote_elects_no_leader():
    harness = Harness(size=4, without=["pre-vote"])
    make_n4_a_learner(harness)
    term = start_election(harness)
    harness.receive("n4", "response_vote", term=term)
    assert not harness.engine.is_leader
    harness.receive("n2", "response_vote", term=term)
    assert harness.engine.is_leader


def test_votes_of_two_elections_do_not_add_up():
    harness = Harness(size=5, without=["pre-vote"])
    first_term = start_election(harness)
    harness.receive("n2", "response_vote", term=first_term)
    term = start_election(harness)
    harness.receive("n3", "response_vote", term=term)
    assert not harness.engine.is_leader
    harness.receive("n4", "response_vote", term=term)
    assert harness.engine.is_leader


def test_a_recovery_election_needs_every_vote():
    """A recovery election is held when too few members have kept their state."""
    quorum = Harness().raft.quorum
    # `elects` says whether the votes of these peers, with n1's own, are enough.
    assert quorum.elects(["n2"], is_recovery=False)
    assert not quorum.elects(["n2"], is_recovery=True)
    assert quorum.elects(["n2", "n3"], is_recovery=True)


def test_a_learners_acknowledgement_commits_nothing():
    harness = Harness(size=4)
    make_n4_a_learner(harness)
    harness.win_election()
    harness.receive_ack("n4")
    harness.step()
    assert harness.engine.commit_index == 1  # only the placeholder that starts every log
    harness.receive_ack("n2")
    harness.step()
    assert harness.engine.commit_index == 2  # the leader's no-op


def test_a_new_leader_changes_no_member_before_it_has_committed_an_entry():
    harness = Harness(disk=SimDisk("n1"))
    harness.win_election()
    with pytest.raises(NotLeader):
        harness.raft.changes.plan_remove("n3")
    harness.receive_ack("n2")
    harness.step()
    assert harness.raft.changes.plan_remove("n3").voters == {"n1", "n2"}


def test_a_member_change_waits_until_the_previous_one_is_committed():
    harness = Harness(disk=SimDisk("n1"))
    harness.become_leader()
    changes = harness.raft.changes
    changes.append(changes.plan_remove("n3"), payload=b"", callback=lambda _result, _error: None)
    harness.step()
    with pytest.raises(ChangeRefused, match="another membership change"):
        changes.plan_remove("n2")
    harness.receive_ack("n2")
    harness.step()
    assert changes.plan_remove("n2").voters == {"n1"}
