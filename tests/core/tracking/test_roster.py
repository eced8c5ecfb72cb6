"""The roster, the leader's cache of values derived from executor records, is never stale.

`build_fleet` refreshes the roster and returns the executors as the planner sees them. There,
`is_open` means that an executor may receive shards, `is_source` that it may give some up, and
`in_flight` counts its handoffs.
"""

from dataclasses import replace
from typing import NamedTuple

from coordinator.core.controller.balancing.planner_input import build_planner_input
from coordinator.core.controller.fleet import build_fleet
from coordinator.core.planner import run_to_completion
from coordinator.core.tracking.roster import Roster
from coordinator.core.tracking.soft_state import SoftState
from tests.core.builders import (
    abort,
    applied,
    balancer,
    cordon,
    drain,
    evict,
    fleet,
    join,
    leaving,
    namespace_of,
    set_policy,
    start,
    uncordon,
    undrain,
    update,
)


class Row(NamedTuple):
    is_open: bool
    is_source: bool
    capacity: float
    in_flight: int


def test_the_cached_roster_matches_a_fresh_one() -> None:
    state = fleet(4, 8)
    soft = SoftState(namespace_of(state), 0.0)

    def check_roster(now: float = 1.0) -> dict[str, Row]:
        """Assert that the cached roster equals a fresh one, and return its executors by name."""
        executors = build_fleet(namespace_of(state), soft, now).executors
        assert vars(soft.roster) == vars(Roster().refreshed(namespace_of(state)))
        assert (
            executors
            == run_to_completion(build_planner_input(namespace_of(state), soft, now)).executors
        )
        return {
            record.name: Row(record.is_open, record.is_source, record.capacity, record.in_flight)
            for record in executors
        }

    initial = check_roster()
    assert initial["e1"] == Row(is_open=True, is_source=True, capacity=1.0, in_flight=0)
    assert check_roster() == initial
    key = next(iter(namespace_of(state).owned("e1")))
    start(state, key, "e2")
    assert [check_roster()[name].in_flight for name in ("e1", "e2", "e3")] == [1, 1, 0]
    abort(state, key)
    assert check_roster() == initial
    for begin, end in ((cordon, uncordon), (drain, undrain)):
        applied(state, begin("e1"))
        assert not check_roster()["e1"].is_open
        applied(state, end("e1"))
        assert check_roster() == initial
    applied(state, update("e2", capacity=2.0))
    assert check_roster()["e2"].capacity == 2.0
    applied(state, leaving("e3", 30.0))  # announces that it will be back within 30 s
    row = check_roster()["e3"]
    assert (row.is_open, row.is_source) == (False, False)
    applied(state, set_policy(replace(balancer(), return_window_s=0.0)))  # no reservations
    row = check_roster()["e3"]
    assert (row.is_open, row.is_source) == (False, True)
    applied(state, evict("e4"))
    row = check_roster()["e4"]
    assert (row.is_open, row.is_source) == (False, False)
    applied(state, join("e1", "e1-2"))
    assert not check_roster()["e1"].is_open
    # Much later, every executor is silent.
    assert not any(is_open for is_open, *_ in check_roster(now=1e4).values())


def test_a_removed_executor_leaves_the_roster() -> None:
    state = fleet(2, 2)
    soft = SoftState(namespace_of(state), 0.0)
    build_fleet(namespace_of(state), soft, 1.0)
    del namespace_of(state).executors["e2"]
    build_fleet(namespace_of(state), soft, 1.0)
    assert soft.roster.executors.keys() == {"e1"}
