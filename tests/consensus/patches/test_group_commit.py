"""Proposals that arrive while a group is being committed share the next append.

`Harness` runs the leader n1 on a manual clock, and the test plays n2 and n3. Its `engine` is the
Raft library's object, with the term and the log. Entries 1 and 2 (a placeholder and the leader's
no-op) are committed before the first proposal.
"""

from typing import NamedTuple

from coordinator.consensus.base.adapter import NOT_LEADER
from coordinator.consensus.patches.engine import GROUP_ENTRIES, GROUP_WAIT_S
from tests.consensus.harness import Harness, ProposalResult


class Append(NamedTuple):
    entry_count: int
    commit_index: int


def step_and_take_appends(harness):
    """Run a step, and summarize the appends that it sends to n3."""
    harness.step()
    appends = harness.take_sent("n3", "append_entries")
    return [Append(len(append["entries"]), append["commit_index"]) for append in appends]


def leader_with_waiting_proposals(count):
    """Return a leader that has sent entry 3 and holds `count` later proposals back."""
    harness = Harness()
    harness.become_leader()
    harness.propose()
    # An idle leader does not wait.
    assert step_and_take_appends(harness) == [Append(entry_count=1, commit_index=2)]
    for _ in range(count):
        harness.propose()
        assert step_and_take_appends(harness) == []
    return harness


def test_the_next_group_is_sent_when_the_previous_one_commits():
    harness = leader_with_waiting_proposals(count=2)
    harness.receive_ack("n2")
    assert step_and_take_appends(harness) == [Append(entry_count=2, commit_index=3)]


def test_a_slow_commit_does_not_hold_the_next_group():
    harness = leader_with_waiting_proposals(count=2)
    harness.now += GROUP_WAIT_S
    assert step_and_take_appends(harness) == [Append(entry_count=2, commit_index=2)]


def test_a_full_group_does_not_wait():
    harness = leader_with_waiting_proposals(count=1)
    for _ in range(GROUP_ENTRIES - 1):
        harness.propose()
    assert step_and_take_appends(harness) == [Append(entry_count=GROUP_ENTRIES, commit_index=2)]


def test_waiting_proposals_fail_when_the_leader_steps_down():
    harness = leader_with_waiting_proposals(count=2)
    harness.engine.step_down()
    harness.step()
    assert harness.proposal_results == [ProposalResult(value=None, code=NOT_LEADER)] * 2
    assert harness.engine.last_index == 3  # the two were never appended


def test_leadership_is_offered_only_after_waiting_proposals_are_replicated():
    """`offer_leadership` returns whether it asked the peer to take over."""
    harness = leader_with_waiting_proposals(count=2)
    harness.receive_ack("n2")
    assert not harness.raft.offer_leadership("n2")
    harness.step()
    harness.receive_ack("n2")
    assert harness.raft.offer_leadership("n2")
