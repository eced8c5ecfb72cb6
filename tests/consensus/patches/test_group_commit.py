"""Proposals that arrive while a group is being committed share the next append.

`Harness` runs the leader n1 on a manual clock, and the test plays n2 and n3. Entries 1 and 2 (a
placeholder and the leader's no-op) are committed before the first proposal.
"""

from coordinator.consensus.base.adapter import NOT_LEADER
from coordinator.consensus.patches.engine import GROUP_ENTRIES, GROUP_WAIT_S
from tests.consensus.harness import Harness


def step_and_take_appends(harness):
    """Run a step, and return (entry count, commit index) of each append to n3."""
    harness.step()
    return [(len(m["entries"]), m["commit_index"]) for m in harness.sent("n3", "append_entries")]


def with_waiting_proposals(count=2):
    """A leader whose entry 3 is not committed yet, with later proposals."""
    harness = Harness()
    harness.lead()
    harness.propose()
    assert step_and_take_appends(harness) == [(1, 2)]  # an idle leader does not wait
    for _ in range(count):
        harness.propose()
        assert step_and_take_appends(harness) == []
    return harness


def test_the_next_group_is_sent_when_the_previous_one_commits():
    harness = with_waiting_proposals()
    harness.acknowledge("n2")
    assert step_and_take_appends(harness) == [(2, 3)]


def test_a_slow_commit_does_not_hold_the_next_group():
    harness = with_waiting_proposals()
    harness.now += GROUP_WAIT_S
    assert step_and_take_appends(harness) == [(2, 2)]


def test_a_full_group_does_not_wait():
    harness = with_waiting_proposals(1)
    for _ in range(GROUP_ENTRIES - 1):
        harness.propose()
    assert step_and_take_appends(harness) == [(GROUP_ENTRIES, 2)]


def test_waiting_proposals_fail_when_the_leader_steps_down():
    harness = with_waiting_proposals()
    harness.engine.step_down()
    harness.step()
    assert harness.results == [(None, NOT_LEADER)] * 2
    assert harness.engine.last_index == 3  # the two were never appended


def test_leadership_is_offered_only_after_waiting_proposals_are_replicated():
    harness = with_waiting_proposals()
    harness.acknowledge("n2")
    assert not harness.raft.offer_leadership("n2")
    harness.step()
    harness.acknowledge("n2")
    assert harness.raft.offer_leadership("n2")
