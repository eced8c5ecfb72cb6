"""An idle member wakes only for heartbeats, and still meets each of its deadlines.

`Harness` runs one member, n1, on a manual clock. Here it takes only the steps that its timer asks
for.
"""

import pytest

from coordinator.consensus.raft.step_timer import next_step_at
from tests.consensus.harness import TICK_S, Harness


def step_on_timer(harness: Harness) -> float:
    """Return how long the member waited for the step."""
    wait_s = next_step_at(harness.raft) - harness.now
    harness.now += wait_s
    harness.step()
    return wait_s


def idle_follower(**options) -> Harness:
    harness = Harness(**options)
    harness.receive_append()
    harness.step()
    return harness


def test_an_idle_leader_wakes_once_per_heartbeat():
    harness = Harness()
    harness.become_leader()
    interval_s = harness.raft.config.ping_interval_s
    for _ in range(20):
        assert step_on_timer(harness) == pytest.approx(interval_s, abs=0.002)
        assert len(harness.take_sent("n2", "append_entries")) == 1
        harness.receive_ack("n2")
    assert harness.raft.extra_timeout_s() == 0.0


def test_an_idle_follower_wakes_only_after_it_has_missed_heartbeats():
    harness = idle_follower()
    assert step_on_timer(harness) > 2 * harness.raft.config.ping_interval_s
    assert step_on_timer(harness) <= TICK_S


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("is_link_closed", [False, True])
def test_an_idle_follower_campaigns_at_its_deadline(is_link_closed, seed):
    harness = idle_follower(seed=seed)
    if is_link_closed:
        harness.raft.link_closed("n2")
    deadline_s = harness.engine.election_deadline_s
    while not harness.take_sent("n3", "pre_vote"):
        step_on_timer(harness)
        assert harness.now < deadline_s + 0.002


def test_an_idle_leader_without_responses_steps_down_before_any_election():
    harness = Harness()
    harness.become_leader()
    harness.now += 0.05  # the timeout then ends between two heartbeats
    harness.receive_ack("n2")
    first_election_s = harness.now + harness.raft.config.election_timeout_s[0]
    while harness.engine.is_leader:
        step_on_timer(harness)
        assert harness.now < first_election_s


def test_a_leader_ticks_while_an_entry_is_uncommitted():
    harness = Harness()
    harness.become_leader()
    harness.propose()
    harness.step()
    assert step_on_timer(harness) <= TICK_S


def test_only_a_repeated_acknowledgement_needs_no_step():
    harness = Harness()
    harness.become_leader()  # n2 acknowledges the whole log, and n3 nothing
    ack = {"type": "next_node_idx", "success": True}
    assert not harness.raft.needs_step("n2", ack)
    assert harness.raft.needs_step("n3", ack)
    assert harness.raft.needs_step("n2", {**ack, "success": False})
