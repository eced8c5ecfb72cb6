"""The roster, the leader's cache of values derived from executor records, is never stale.

`build_fleet` refreshes the roster and returns the executors as the planner sees them. There,
`is_open` means that an executor may receive shards, `is_source` that it may give some up, and
`in_flight` counts its handoffs.

`state_with(executors, shards)` builds a replicated state with executors e1, e2, … and shards "0",
"1", …, which they own in turn. The other builders create the commands that they are named after,
and `apply_ok` applies one. `start` and `abort_handoff` begin and cancel a handoff.
"""

from dataclasses import replace
from typing import NamedTuple

from coordinator.core.controller.balancing.planner_input import build_planner_input
from coordinator.core.controller.fleet import build_fleet
from coordinator.core.planner import run_to_completion
from coordinator.core.tracking.roster import Roster
from coordinator.core.tracking.soft_state import SoftState
from tests.core import command_builders as cmd
from tests.core.builders import (
    abort_handoff,
    apply_ok,
    balancer_policy,
    namespace_of,
    start_handoff,
    state_with,
)


class PlannerView(NamedTuple):
    is_open: bool
    is_source: bool
    capacity: float
    in_flight: int


def test_the_cached_roster_matches_a_fresh_one_after_each_kind_of_change() -> None:
    state = state_with(executors=4, shards=8)
    soft = SoftState(namespace_of(state), 0.0)

    def check_roster(now: float = 1.0) -> dict[str, PlannerView]:
        """Assert that the cached roster equals a fresh one, and return its executors by name."""
        executors = build_fleet(namespace_of(state), soft, now).executors
        assert vars(soft.roster) == vars(Roster().refreshed(namespace_of(state)))
        planner_input = run_to_completion(build_planner_input(namespace_of(state), soft, now))
        assert executors == planner_input.executors
        return {
            record.name: PlannerView(
                record.is_open, record.is_source, record.capacity, record.in_flight
            )
            for record in executors
        }

    initial = check_roster()
    assert initial["e1"] == PlannerView(is_open=True, is_source=True, capacity=1.0, in_flight=0)
    assert check_roster() == initial
    # A handoff counts at both ends until it is aborted.
    key = next(iter(namespace_of(state).owned("e1")))
    start_handoff(state, key, target="e2")
    assert [check_roster()[name].in_flight for name in ("e1", "e2", "e3")] == [1, 1, 0]
    abort_handoff(state, key)
    assert check_roster() == initial
    # A cordon or a drain closes the executor until it is undone.
    for begin, end in ((cmd.cordon, cmd.uncordon), (cmd.drain, cmd.undrain)):
        apply_ok(state, begin("e1"))
        assert not check_roster()["e1"].is_open
        apply_ok(state, end("e1"))
        assert check_roster() == initial
    # A new capacity is picked up.
    apply_ok(state, cmd.update_profile("e2", capacity=2.0))
    assert check_roster()["e2"].capacity == 2.0
    # A leaving executor that will be back soon keeps its shards as a reservation.
    apply_ok(state, cmd.announce_leaving("e3", back_within_s=30.0))
    view = check_roster()["e3"]
    assert (view.is_open, view.is_source) == (False, False)
    # Once the policy allows no reservations, it must give them up.
    apply_ok(state, cmd.set_policy(replace(balancer_policy(), return_window_s=0.0)))
    view = check_roster()["e3"]
    assert (view.is_open, view.is_source) == (False, True)
    # An evicted executor takes no part in moves.
    apply_ok(state, cmd.evict("e4"))
    view = check_roster()["e4"]
    assert (view.is_open, view.is_source) == (False, False)
    # A name is closed while its new incarnation waits to replace the old one.
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert not check_roster()["e1"].is_open
    # Much later, every executor has missed its heartbeats, which closes it.
    assert not any(view.is_open for view in check_roster(now=1e4).values())


def test_a_removed_executor_leaves_the_roster() -> None:
    state = state_with(executors=2, shards=2)
    soft = SoftState(namespace_of(state), 0.0)
    build_fleet(namespace_of(state), soft, now=1.0)
    del namespace_of(state).executors["e2"]
    build_fleet(namespace_of(state), soft, now=1.0)
    assert soft.roster.executors.keys() == {"e1"}
