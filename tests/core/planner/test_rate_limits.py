"""The limits on how many moves routine balancing makes at once.

- `budget` is the most moves in a plan.
- `per_executor` is the most concurrent handoffs of one executor, including those `in_flight`.
- `ramps` say how many shards, or how much load, each executor in its ramp-up may still receive.

A move that exceeds one of the last two is deferred: it is listed in `plan.held_back`, and not
replaced by a worse one. `plan.blocked` says why the hottest executor is not relieved.
`fleet_with_loads(a=[4, 3], b=[])` gives executor a the shards a0 and a1 with these loads, and b
none.

*Routine* balancing, which `plan_tuning` plans, makes only moves that are each worth their cost.
`plan.stop` says why the search for moves ended.
"""

from collections import Counter

import pytest

from coordinator.core.planner import (
    BlockedExecutor,
    BlockedReason,
    RampAllowance,
    StopReason,
)
from coordinator.core.planner.move_limits import RampUse
from tests.core.planner.fleets import (
    fleet_with_loads,
    keys_sources_and_targets,
    plan_tuning,
)


def test_the_budget_ends_a_plan_after_exactly_that_many_moves() -> None:
    all_on_a = fleet_with_loads(a=[1.0] * 40, b=[], c=[])
    plan = plan_tuning(all_on_a, budget=3)
    assert len(plan.moves) == 3
    assert plan.stop is StopReason.BUDGET
    assert plan.blocked is None
    assert plan.moves == plan_tuning(all_on_a, budget=100).moves[:3]


@pytest.mark.parametrize("budget", [0, -1])
def test_a_plan_reports_an_exhausted_budget(budget: int) -> None:
    plan = plan_tuning(fleet_with_loads(a=[1.0] * 40, b=[]), budget=budget)
    assert plan.moves == ()
    assert plan.stop is StopReason.BUDGET
    assert plan.blocked == BlockedExecutor("a", BlockedReason.BUDGET)


def test_a_balanced_fleet_is_reported_level_even_without_budget() -> None:
    assert plan_tuning(fleet_with_loads(a=[1.0], b=[1.0]), budget=0).stop is StopReason.LEVEL


def test_the_handoff_limit_defers_moves_without_changing_which_are_planned() -> None:
    fleet = fleet_with_loads(a=[1.0] * 8, b=[1.0] * 8, c=[], d=[1.0] * 4)
    unlimited = plan_tuning(fleet)
    limited = plan_tuning(fleet, per_executor=1)
    assert limited.held_back
    planned = sorted((move.key, move.target) for move in limited.moves + limited.held_back)
    assert planned == sorted((move.key, move.target) for move in unlimited.moves)
    handoff_counts = Counter(move.source for move in limited.moves)
    handoff_counts.update(move.target for move in limited.moves)
    assert set(handoff_counts.values()) == {1}


def test_handoffs_in_flight_count_towards_the_limit() -> None:
    fleet = fleet_with_loads(a=[1.0] * 8, b=[]).with_executors_changed("b", in_flight=3)
    assert len(plan_tuning(fleet, per_executor=4).moves) == 1
    at_the_limit = plan_tuning(fleet, per_executor=3)
    assert at_the_limit.moves == ()
    assert at_the_limit.blocked == BlockedExecutor("a", BlockedReason.BUDGET)


def test_a_move_that_helps_only_after_a_deferred_one_is_deferred_too() -> None:
    # Once b has received the load of 3 from a, it passes its own load of 1 on to c.
    fleet = fleet_with_loads(a=[7, 3], b=[1], c=[2])
    plan = plan_tuning(fleet, per_executor=2)
    assert keys_sources_and_targets(plan) == [("a1", "a", "b"), ("b0", "b", "c")]
    # Only a is at its limit, but the second move alone would make b and c less even.
    plan = plan_tuning(fleet.with_executors_changed("a", in_flight=2), per_executor=2)
    assert plan.moves == ()
    assert [move.key for move in plan.held_back] == ["a1", "b0"]


def test_the_search_ends_once_the_deferred_moves_number_four_times_the_budget() -> None:
    fleet = fleet_with_loads(a=[1.0] * 400, b=[]).with_executors_changed("b", in_flight=1)
    plan = plan_tuning(fleet, per_executor=1, budget=5)
    assert plan.moves == ()
    assert len(plan.held_back) == 4 * 5
    assert plan.stop is StopReason.BUDGET


ELEVEN_FULL_AND_ONE_NEW = fleet_with_loads(**dict.fromkeys("abcdefghijk", [1.0] * 12), new=[])
"""Without a limit, each of the executors a to k gives `new` one shard."""


def test_a_ramp_limits_the_number_of_shards_that_a_new_executor_receives() -> None:
    plan = plan_tuning(ELEVEN_FULL_AND_ONE_NEW, ramps={"new": RampAllowance(count=3)})
    assert len(plan.moves) == 3
    assert len(plan.held_back) == 11 - 3


def test_a_ramp_limits_the_load_that_a_new_executor_receives() -> None:
    by_load = plan_tuning(ELEVEN_FULL_AND_ONE_NEW, ramps={"new": RampAllowance(load=2.75)})
    assert by_load.moved_load == 2.0  # only whole shards move
    by_count = plan_tuning(ELEVEN_FULL_AND_ONE_NEW, ramps={"new": RampAllowance(count=3)})
    assert by_load.moves == by_count.moves[:2]


def test_a_ramp_on_a_source_or_without_limits_restricts_nothing() -> None:
    ramps = {"a": RampAllowance(count=0), "new": RampAllowance()}
    assert len(plan_tuning(ELEVEN_FULL_AND_ONE_NEW, ramps=ramps).moves) == 11


def test_a_ramps_guaranteed_minimum_of_shards_overrides_its_count() -> None:
    # `RampUse` tracks what each executor has received in one plan.
    ramps = RampUse({"a": RampAllowance(count=0, at_least=1)})
    assert not ramps.is_used_up("a")
    ramps.use("a", load=1.0)
    assert ramps.is_used_up("a")
