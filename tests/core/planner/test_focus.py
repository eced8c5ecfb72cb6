"""An urgent plan moves shards only to or from the executors of its focus."""

from dataclasses import replace

import pytest

from coordinator.core.planner import (
    PlanOptions,
    RejectionRule,
    Scenario,
    list_rejections,
    plan_pass,
)
from coordinator.core.planner.whatif import simulate_scenario, then_tuned
from tests.core.planner.fleets import fleet_with_loads

OPTIONS = PlanOptions(start_gap=0.2, stop_gap=0.1, budget=1000, is_urgent=True, evens_counts=True)


def plan_for(fleet, *focus):
    return plan_pass(fleet.executors, fleet.holdings, replace(OPTIONS, focus=frozenset(focus)))


def uneven_fleet():
    return fleet_with_loads(a=[1] * 18, b=[1] * 13, c=[1] * 7, d=[1] * 2)


@pytest.mark.parametrize(
    ("focus", "loads"), [("", [18, 13, 7, 2]), ("b", [18, 10, 7, 5]), ("c", [15, 13, 10, 2])]
)
def test_the_focus_takes_from_the_hottest_and_gives_to_the_coldest(focus, loads):
    fleet = uneven_fleet()
    after = fleet.after_moves(plan_for(fleet, *focus).moves)
    assert [*after.loads.values()] == loads
    assert plan_for(after, *focus).levelled == set(focus)


def test_an_executor_with_a_move_in_flight_is_not_levelled_yet():
    fleet = fleet_with_loads(a=[1], b=[1]).with_executors_changed("a", in_flight=1)
    assert plan_for(fleet, "a", "b").levelled == {"b"}


def test_the_owner_of_a_dominant_shard_gives_to_an_added_executor():
    fleet = fleet_with_loads(a=[30, 1, 1, 1, 1], new=[])
    assert plan_for(fleet, "new").after.hottest_utilisation <= 31


@pytest.mark.parametrize(("focus", "counts"), [("c", [17, 15, 10, 0, 8]), ("b", [20, 13, 7, 2, 8])])
def test_counts_are_evened_out_only_for_the_focus(focus, counts):
    fleet = fleet_with_loads(a=[0] * 20, b=[0] * 15, c=[0] * 7, d=[], e=[0] * 8)
    after = fleet.after_moves(plan_for(fleet, focus).moves)
    assert [*map(len, after.shards.values())] == counts


def test_a_focus_that_can_take_no_idle_shard_sends_none_elsewhere():
    fleet = fleet_with_loads(a=[0] * 9, b=[], c=[]).with_executors_changed("b", in_flight=1)
    options = replace(OPTIONS, focus=frozenset("b"), per_executor=1)
    assert plan_pass(fleet.executors, fleet.holdings, options).moves == ()


@pytest.mark.parametrize(
    ("focus", "target", "rule"),
    [("c", "c", RejectionRule.OUTSCORED), ("", "d", RejectionRule.NOT_URGENT)],
)
def test_rejections_follow_the_focus(focus, target, rule):
    fleet, options = uneven_fleet(), replace(OPTIONS, focus=frozenset(focus))
    rejections = list_rejections(fleet.executors, fleet.holdings, options, plan_for(fleet, *focus))
    assert {(one.target, one.rule) for one in rejections} == {(target, rule)}


@pytest.mark.parametrize("focus", ["c", "abcd"])
def test_a_preview_includes_what_is_left_to_fine_tuning(focus):
    fleet = uneven_fleet()
    scenario = Scenario(fleet.executors, fleet.holdings)
    urgent = simulate_scenario(scenario, replace(OPTIONS, focus=frozenset(focus)))
    plan = then_tuned(scenario, urgent, replace(OPTIONS, is_urgent=False)).plan
    assert (plan.before.hottest_utilisation, plan.after.hottest_utilisation) == (18, 10)
    assert len(plan.moves) == 11
