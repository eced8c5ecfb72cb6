"""Urgent plans, with which the planner quickly fills an empty executor or relieves an overload.

`fleet_with_loads(a=[1, 1], b=[])` builds executors from the loads of their shards. An executor may
receive shards if it `is_open`, and give them up if it `is_source`.

An urgent plan starts if the hottest executor exceeds the best possible by the fraction `start_gap`,
or if another is twice that far below the level. It aims to bring all within half of `stop_gap` of
the level. `budget` is the most moves in a plan, and `per_executor` the most concurrent handoffs of
one executor, including those `in_flight`.
"""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.core.planner import (
    Plan,
    PlanOptions,
    RampAllowance,
    ShardHold,
    StopReason,
    plan_pass,
)
from tests.core.planner.fleets import (
    Fleet,
    fleet_with_loads,
    group_into_steps,
)
from tests.core.planner.move_checks import assert_moves_are_allowed
from tests.core.planner.strategies import arbitrary_fleets

HYPOTHESIS_SETTINGS = settings(max_examples=100, deadline=None)
GAPS = st.sampled_from([0.0, 0.1])
HANDOFF_LIMITS = st.sampled_from([None, 1, 2, 4])
ROUNDING = 1e-9


def plan_urgently(fleet: Fleet, **changes) -> Plan:
    """Plan one urgent pass. `changes` are fields of `PlanOptions`."""
    options = PlanOptions(start_gap=0.2, stop_gap=0.1, budget=1000, is_urgent=True)
    return plan_pass(fleet.executors, fleet.holdings, replace(options, **changes))


def fleet_after_all_plans(fleet: Fleet, **changes) -> Fleet:
    """Carry out urgent plans, which start at any gap, until one has no moves. Return the fleet."""
    for _ in range(200):
        moves = plan_urgently(fleet, start_gap=0.0, **changes).moves
        if not moves:
            return fleet
        fleet = fleet.after_moves(moves)
    pytest.fail(f"still moving: {moves}")


@HYPOTHESIS_SETTINGS
@given(
    fleet=arbitrary_fleets(),
    gap=GAPS,
    budget=st.sampled_from([0, 1, 3, 100]),
    handoff_limit=HANDOFF_LIMITS,
)
def test_plans_respect_every_limit_and_never_raise_the_highest_utilisation(
    fleet: Fleet, gap, budget, handoff_limit
):
    ramps = {"d": RampAllowance(count=1)}  # if the fleet has an executor d, it is in its ramp-up
    plan = plan_urgently(
        fleet, start_gap=gap, stop_gap=gap, budget=budget, per_executor=handoff_limit, ramps=ramps
    )
    assert_moves_are_allowed(fleet, plan.moves, budget, handoff_limit)
    assert sum(move.target == "d" for move in plan.moves) <= 1
    for step in group_into_steps(plan.moves):  # a single move, or the two of a swap
        hottest_before = max(fleet.utilisations)
        fleet = fleet.after_moves(step)
        assert max(fleet.utilisations) <= hottest_before * (1 + ROUNDING)


@HYPOTHESIS_SETTINGS
@given(
    fleet=arbitrary_fleets(),
    gap=GAPS,
    budget=st.sampled_from([2, 100]),
    handoff_limit=HANDOFF_LIMITS,
)
def test_repeated_plans_converge(fleet: Fleet, gap, budget, handoff_limit):
    names = [executor.name for executor in fleet.executors]
    before = fleet.with_executors_changed(*names, in_flight=0)  # handoffs complete between plans
    after = fleet_after_all_plans(before, stop_gap=gap, budget=budget, per_executor=handoff_limit)
    assert max(after.utilisations) <= max(before.utilisations) * (1 + ROUNDING)


def test_a_move_that_only_exchanges_two_utilisations_is_not_planned():
    """Moving the 0.1 to b gains only a rounding error, so the next plan would move it back."""
    fleet = fleet_with_loads(a=[1, 0.1], b=[1])
    assert plan_urgently(fleet, start_gap=0.0, stop_gap=0.0, per_executor=1).moves == ()


@HYPOTHESIS_SETTINGS
@given(
    shard_counts=st.lists(st.integers(0, 20), min_size=1, max_size=6), handoff_limit=HANDOFF_LIMITS
)
def test_executors_with_equal_shards_end_within_one_shard_of_each_other(
    shard_counts, handoff_limit
):
    shard_loads = {name: [1] * count for name, count in zip("abcdef", shard_counts, strict=False)}
    after = fleet_after_all_plans(
        fleet_with_loads(**shard_loads), stop_gap=0.0, per_executor=handoff_limit
    )
    assert max(after.loads.values()) - min(after.loads.values()) <= 1


ALL_ON_A = fleet_with_loads(a=[1, 1], b=[])
UNIMPROVABLE_FLEETS = {
    "no executors": fleet_with_loads(),
    "no shards": fleet_with_loads(a=[], b=[]),
    "no load": fleet_with_loads(a=[0, 0], b=[]),
    "below the start gap": fleet_with_loads(a=[1] * 11, b=[1] * 9),
    "one very heavy shard": fleet_with_loads(a=[100, 0.01], b=[1], c=[1]),
    "all closed": ALL_ON_A.with_executors_changed("a", "b", is_open=False),
    "no source": ALL_ON_A.with_executors_changed("a", "b", is_source=False),
    "pinned": ALL_ON_A.with_all_shards_changed(on="a", hold=ShardHold.PINNED),
}


@pytest.mark.parametrize("fleet", UNIMPROVABLE_FLEETS.values(), ids=UNIMPROVABLE_FLEETS)
def test_an_unimprovable_fleet_gets_no_moves(fleet: Fleet):
    plan = plan_urgently(fleet)
    assert plan.moves == ()
    assert plan.stop is StopReason.LEVEL


@pytest.mark.parametrize("load", [1e-150, 1e15])
def test_tiny_and_huge_loads_are_balanced_like_any_others(load):
    plan = plan_urgently(fleet_with_loads(a=[load] * 4, b=[]))
    assert [move.target for move in plan.moves] == ["b", "b"]


@pytest.mark.parametrize("load", [5e-324, 1e-310, 1e-170])
def test_loads_whose_squares_round_to_zero_count_as_level(load):
    # The smoothed loads of an idle fleet decay to such values.
    plan = plan_urgently(fleet_with_loads(a=[load] * 4, b=[]))
    assert plan.moves == ()
    assert plan.stop is StopReason.LEVEL


def test_one_plan_moves_about_half_of_many_light_shards_to_an_empty_executor():
    assert 95 <= len(plan_urgently(fleet_with_loads(a=[1] * 200, b=[])).moves) <= 100


def test_load_follows_capacity():
    fleet = fleet_with_loads(a=[1] * 12, b=[]).with_executors_changed("b", capacity=3.0)
    assert fleet_after_all_plans(fleet).loads == {"a": 3, "b": 9}


def test_a_closed_executor_gives_up_load_and_an_empty_closed_one_gets_none():
    fleet = fleet_with_loads(a=[1] * 6, b=[], c=[]).with_executors_changed("a", "c", is_open=False)
    assert fleet_after_all_plans(fleet).loads == {"a": 3, "b": 3, "c": 0}


def test_an_executor_is_relieved_only_down_to_the_quiet_mark():
    after = fleet_after_all_plans(fleet_with_loads(a=[1] * 10, b=[]), quiet_mark=8.0)
    assert after.loads == {"a": 8, "b": 2}


def test_a_target_at_its_handoff_limit_does_not_delay_the_others():
    fleet = fleet_with_loads(a=[1] * 11, b=[], c=[1]).with_executors_changed("b", in_flight=4)
    plan = plan_urgently(fleet, per_executor=4)
    # c is filled to the mean load of 4, and the rest waits for b.
    assert [move.target for move in plan.moves] == ["c", "c", "c"]
    assert plan.stop is StopReason.BUDGET  # the reason for every limit, not only for `budget`


def test_shards_are_swapped_only_if_two_concurrent_handoffs_are_allowed():
    fleet = fleet_with_loads(a=[6, 6], b=[4, 4])
    assert fleet_after_all_plans(fleet).loads == {"a": 10, "b": 10}
    with_one_handoff = plan_urgently(fleet, start_gap=0.0, per_executor=1)
    assert with_one_handoff.moves == ()
    assert with_one_handoff.stop is StopReason.LEVEL


# A shard of 10 helps nowhere until light shards have left its target. The total load is 53, so the
# hottest of the four executors has at least 14.
NO_ROOM_FOR_A_HEAVY_SHARD = fleet_with_loads(a=[10, 10], b=[1] * 11, c=[1] * 11, d=[1] * 11)


@pytest.mark.parametrize(("budget", "handoff_limit"), [(1, 1), (2, 4), (100, 4), (100, None)])
def test_light_shards_move_to_make_room_for_a_heavy_one(budget, handoff_limit):
    after = fleet_after_all_plans(
        NO_ROOM_FOR_A_HEAVY_SHARD, budget=budget, per_executor=handoff_limit
    )
    assert max(after.loads.values()) == 14


def test_no_room_is_made_for_a_heavy_shard_that_is_banned_from_all_other_executors():
    fleet = NO_ROOM_FOR_A_HEAVY_SHARD.with_all_shards_changed(
        on="a", banned=frozenset({"b", "c", "d"})
    )
    assert plan_urgently(fleet).moves == ()


def test_room_is_made_elsewhere_if_the_light_shards_of_the_first_choice_may_not_move():
    assert {move.source for move in plan_urgently(NO_ROOM_FOR_A_HEAVY_SHARD).moves} == {"b"}
    fleet = NO_ROOM_FOR_A_HEAVY_SHARD.with_all_shards_changed(
        on="b", banned=frozenset({"a", "c", "d"})
    )
    assert {move.source for move in plan_urgently(fleet).moves} == {"c"}


def test_no_room_is_made_for_a_move_that_would_leave_its_source_colder_than_its_target_was():
    # The utilisations are 12, 7.75 and 5, and b is large enough for a's shard. But that move would
    # leave a at 0, below b, however many light shards b had first given to c.
    fleet = fleet_with_loads(a=[12], b=[7] + [1] * 24, c=[5])
    fleet = fleet.with_executors_changed("b", capacity=4.0)
    assert fleet_after_all_plans(fleet, per_executor=1).loads == fleet.loads
