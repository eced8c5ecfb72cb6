"""Proposals that arrive while a group is being committed share the next append."""

from coordinator.consensus.base.adapter import NOT_LEADER
from coordinator.consensus.patches.engine import GROUP_ENTRIES, GROUP_WAIT_S
from tests.consensus.harness import Harness


def appends(harness):
    """Step, and return the entry count and commit index of each append to n3."""
    harness.step()
    return [(len(m["entries"]), m["commit_index"]) for m in harness.sent("n3", "append_entries")]


def with_waiting_proposals(count=2):
    """A leader whose entry 3 is not committed yet, with later proposals."""
    harness = Harness()
    harness.lead()
    harness.propose()
    assert appends(harness) == [(1, 2)]  # an idle leader does not wait
    for _ in range(count):
        harness.propose()
        assert appends(harness) == []
    return harness


def test_the_next_group_leaves_with_the_commit_of_the_previous_one():
    harness = with_waiting_proposals()
    harness.acknowledge("n2")
    assert appends(harness) == [(2, 3)]


def test_a_slow_commit_does_not_hold_the_next_group():
    harness = with_waiting_proposals()
    harness.now += GROUP_WAIT_S
    assert appends(harness) == [(2, 2)]


def test_a_full_group_does_not_wait():
    harness = with_waiting_proposals(1)
    for _ in range(GROUP_ENTRIES - 1):
        harness.propose()
    assert appends(harness) == [(GROUP_ENTRIES, 2)]


def test_waiting_proposals_fail_when_the_leader_steps_down():
    harness = with_waiting_proposals()
    harness.engine.step_down()
    harness.step()
    assert harness.results == [(None, NOT_LEADER)] * 2
    assert harness.engine.last_index == 3


def test_leadership_is_offered_only_after_waiting_proposals_are_replicated():
    harness = with_waiting_proposals()
    harness.acknowledge("n2")
    assert not harness.raft.offer_leadership("n2")
    harness.step()
    harness.acknowledge("n2")
    assert harness.raft.offer_leadership("n2")
