"""An idle member wakes only for heartbeats, and still meets each of its deadlines.

`Harness` runs one member, n1, on a manual clock. Here it takes only the steps that its timer asks
for.
"""

import pytest

from coordinator.consensus.raft.step_timer import next_step_at
from tests.consensus.harness import TICK_S, Harness, entry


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


def needs_step_for_ack(harness, peer, index, *, success=True):
    message = {"type": "next_node_idx", "success": success, "next_node_idx": index + 1}
    return harness.raft.needs_step(peer, message)


def test_only_an_acknowledgement_that_can_commit_needs_a_step():
    harness = Harness()
    harness.become_leader()  # n2 acknowledges the whole log, which commits it
    committed = harness.engine.last_index
    assert not needs_step_for_ack(harness, "n2", committed)
    assert not needs_step_for_ack(harness, "n3", committed)
    assert needs_step_for_ack(harness, "n2", committed, success=False)
    harness.propose()
    harness.step()
    assert needs_step_for_ack(harness, "n3", committed + 1)


def test_an_acknowledgement_needs_a_step_if_its_peer_awaits_further_entries():
    harness = Harness()
    harness.become_leader()
    harness.receive_resend_request("n3", after_index=1)
    assert needs_step_for_ack(harness, "n3", 1)


@pytest.mark.parametrize("kind", ["probe", "probe_ack"])
def test_a_probe_needs_a_step_only_if_it_has_another_term(kind):
    harness = Harness()
    harness.become_leader()
    term = harness.engine.term
    assert not harness.raft.needs_step("n2", {"type": kind, "term": term})
    assert harness.raft.needs_step("n2", {"type": kind, "term": term + 1})


def follower_that_has_acknowledged_entry_2():
    harness = Harness()
    harness.receive_append(entries=[entry(2, 1)])
    assert harness.take_acked_indexes("n2") == [2]
    return harness


def announce_commit(harness, **fields):
    harness.receive_append(prev_index=2, prev_term=1, commit_index=2, **fields)


def test_a_follower_applies_a_commit_without_acknowledging_its_entry_again():
    harness = follower_that_has_acknowledged_entry_2()
    announce_commit(harness)
    harness.step()
    assert harness.engine.applied_index == 2
    assert harness.take_acked_indexes("n2") == []


def test_a_follower_acknowledges_again_after_a_tick():
    harness = follower_that_has_acknowledged_entry_2()
    harness.now += TICK_S
    announce_commit(harness)
    assert harness.take_acked_indexes("n2") == [2]


def test_a_follower_acknowledges_again_on_a_new_link():
    harness = follower_that_has_acknowledged_entry_2()
    harness.raft.link_closed("n2")
    harness.raft.link_opened("n2")
    announce_commit(harness)
    assert harness.take_acked_indexes("n2") == [2]


def test_a_follower_acknowledges_again_in_a_new_term():
    harness = follower_that_has_acknowledged_entry_2()
    announce_commit(harness, term=2)
    assert harness.take_acked_indexes("n2") == [2]
