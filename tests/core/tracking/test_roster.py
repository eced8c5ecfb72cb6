"""The roster cache stays consistent with the executor records."""

from dataclasses import replace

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


def test_the_cached_roster_matches_a_fresh_one() -> None:
    state = fleet(4, 8)
    soft = SoftState(namespace_of(state), 0.0)

    def looked(now: float = 1.0) -> dict[str, tuple[bool, bool, float, int]]:
        executors = build_fleet(namespace_of(state), soft, now).executors
        assert vars(soft.roster) == vars(Roster().refreshed(namespace_of(state)))
        assert (
            executors
            == run_to_completion(build_planner_input(namespace_of(state), soft, now)).executors
        )
        return {
            record.name: (record.is_open, record.is_source, record.capacity, record.in_flight)
            for record in executors
        }

    usual = looked()
    assert usual["e1"] == (True, True, 1.0, 0)
    assert looked() == usual
    key = next(iter(namespace_of(state).owned("e1")))
    start(state, key, "e2")
    assert [looked()[name][3] for name in ("e1", "e2", "e3")] == [1, 1, 0]
    abort(state, key)
    assert looked() == usual
    for begin, end in ((cordon, uncordon), (drain, undrain)):
        applied(state, begin("e1"))
        assert not looked()["e1"][0]
        applied(state, end("e1"))
        assert looked() == usual
    applied(state, update("e2", capacity=2.0))
    assert looked()["e2"][2] == 2.0
    applied(state, leaving("e3", 30.0))
    assert looked()["e3"][:2] == (False, False)
    applied(state, set_policy(replace(balancer(), return_window_s=0.0)))
    assert looked()["e3"][:2] == (False, True)
    applied(state, evict("e4"))
    assert looked()["e4"][:2] == (False, False)
    applied(state, join("e1", "e1-2"))
    assert not looked()["e1"][0]
    assert not any(is_open for is_open, *_ in looked(now=1e4).values())


def test_a_removed_executor_leaves_the_roster() -> None:
    state = fleet(2, 2)
    soft = SoftState(namespace_of(state), 0.0)
    build_fleet(namespace_of(state), soft, 1.0)
    del namespace_of(state).executors["e2"]
    build_fleet(namespace_of(state), soft, 1.0)
    assert soft.roster.executors.keys() == {"e1"}
