"""The roster, the leader's cache of values derived from executor records, is never stale.

`build_fleet` refreshes the roster and returns the executors as the planner sees them. There,
`is_open` means that an executor may receive shards, `is_source` that it may give some up, and
`in_flight` counts its handoffs.

`state_with` assigns the shards "0", "1", ... to the executors e1, e2, ... in turn. The incarnations
of e1 are e1-1, e1-2 and so on.
"""

import pytest

from coordinator.core.balancing.decisions.planner_input import build_planner_input
from coordinator.core.model.policy import Policy
from coordinator.core.placement.fleet_summary import build_fleet
from coordinator.core.planner import PlanExecutor, run_to_completion
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.roster import Roster
from coordinator.core.tracking.soft_state import SoftState
from tests.core import command_builders as cmd
from tests.core.builders import (
    abort_handoff,
    apply_ok,
    namespace_of,
    start_handoff,
    state_with,
)


@pytest.fixture
def state() -> ClusterState:
    return state_with(executors=4, shards=8)


@pytest.fixture
def soft(state: ClusterState) -> SoftState:
    """A soft state that has cached the roster of `state`, before the test changes it."""
    soft = SoftState(namespace_of(state), now=0.0)
    checked_executors(state, soft)
    return soft


def checked_executors(
    state: ClusterState, soft: SoftState, now: float = 1.0
) -> dict[str, PlanExecutor]:
    """The planner's executors by name. Asserts that the cached roster equals a fresh one."""
    namespace = namespace_of(state)
    executors = build_fleet(namespace, soft, now).executors
    assert vars(soft.roster) == vars(Roster().refreshed(namespace))
    # A balancing pass builds its own list of executors, which must be the same.
    assert executors == run_to_completion(build_planner_input(namespace, soft, now)).executors
    return {executor.name: executor for executor in executors}


def test_an_ordinary_executor_may_receive_and_give_up_shards(state, soft) -> None:
    e1 = checked_executors(state, soft)["e1"]
    assert e1.is_open
    assert e1.is_source
    assert (e1.capacity, e1.in_flight) == (1.0, 0)


def test_a_handoff_counts_at_both_ends_until_it_is_aborted(state, soft) -> None:
    before = checked_executors(state, soft)
    start_handoff(state, "0", target="e2")
    during = checked_executors(state, soft)
    assert [during[name].in_flight for name in ("e1", "e2", "e3")] == [1, 1, 0]
    abort_handoff(state, "0")
    assert checked_executors(state, soft) == before


@pytest.mark.parametrize(("begin", "end"), [(cmd.cordon, cmd.uncordon), (cmd.drain, cmd.undrain)])
def test_a_cordon_or_drain_closes_the_executor_until_it_ends(state, soft, begin, end) -> None:
    before = checked_executors(state, soft)
    apply_ok(state, begin("e1"))
    assert not checked_executors(state, soft)["e1"].is_open
    apply_ok(state, end("e1"))
    assert checked_executors(state, soft) == before


def test_a_new_capacity_is_picked_up(state, soft) -> None:
    apply_ok(state, cmd.update_profile("e2", capacity=2.0))
    assert checked_executors(state, soft)["e2"].capacity == 2.0


def test_a_restarting_executor_keeps_its_shards_until_the_policy_forbids_reservations(
    state, soft
) -> None:
    apply_ok(state, cmd.announce_leaving("e3", back_within_s=30.0))
    e3 = checked_executors(state, soft)["e3"]
    assert not e3.is_open
    assert not e3.is_source
    apply_ok(state, cmd.set_policy(Policy(return_window_s=0.0)))
    e3 = checked_executors(state, soft)["e3"]
    assert not e3.is_open
    assert e3.is_source


def test_an_evicted_executor_takes_no_part_in_moves(state, soft) -> None:
    apply_ok(state, cmd.evict("e4"))
    e4 = checked_executors(state, soft)["e4"]
    assert not e4.is_open
    assert not e4.is_source


def test_an_executor_is_closed_while_its_new_incarnation_waits_for_the_old(state, soft) -> None:
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert not checked_executors(state, soft)["e1"].is_open


def test_silent_executors_are_closed(state, soft) -> None:
    much_later = checked_executors(state, soft, now=10_000.0)
    assert not any(executor.is_open for executor in much_later.values())


def test_a_removed_executor_leaves_the_roster(state, soft) -> None:
    del namespace_of(state).executors["e2"]
    build_fleet(namespace_of(state), soft, now=1.0)
    assert soft.roster.executors.keys() == {"e1", "e3", "e4"}
