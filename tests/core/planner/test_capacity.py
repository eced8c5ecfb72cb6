"""Limits of the search for a fleet size.

tests/core/balancing/decisions/test_capacity.py tests its truth.
"""

from dataclasses import replace

from coordinator.core.model.pools import DEFAULT_POOL
from coordinator.core.planner import (
    PlanOptions,
    PlanShard,
    Scenario,
    capacity,
    run_to_completion,
)
from tests.core.planner.fleets import fleet_with_loads

OPTIONS = PlanOptions(start_gap=0.2, stop_gap=0.1, budget=100)


def needed(fleet, options=OPTIONS):
    scenario = Scenario(fleet.executors, fleet.holdings)
    return run_to_completion(capacity.executors_needed(scenario, DEFAULT_POOL, options, 0.75))


def test_a_fleet_that_is_within_the_mark_needs_no_more_than_it_has():
    assert needed(fleet_with_loads(a=[0.4], b=[0.4], c=[0.4], d=[0.4])) == 4
    assert needed(fleet_with_loads(a=[0.3], b=[0.3], c=[0.3], d=[0.3])) == 2


def test_the_search_ends_if_the_policy_never_relieves_an_executor():
    options = PlanOptions(start_gap=0.2, stop_gap=0.1, budget=100, quiet_mark=0.9)
    assert needed(fleet_with_loads(a=[0.4, 0.4]), options) is None


def test_the_simulated_passes_are_limited(monkeypatch):
    monkeypatch.setattr(capacity, "PASSES_MAX", 0)  # does not count the first pass
    assert needed(fleet_with_loads(a=[0.4, 0.4])) == 2


def test_no_huge_fleet_is_simulated_for_a_waiting_shard_far_above_the_mark():
    fleet = fleet_with_loads(a=[])
    scenario = Scenario(fleet.executors, fleet.holdings, waiting=(PlanShard("heavy", 1e12),))
    search = capacity.executors_needed(scenario, DEFAULT_POOL, OPTIONS, 5e-324)
    assert run_to_completion(search) is None


def test_each_shard_above_the_mark_needs_an_executor_unless_most_shards_are():
    assert needed(fleet_with_loads(a=[0.9, 0.9, 0.4, 0.4])) == 4
    assert needed(fleet_with_loads(a=[0.9, 0.9, 0.4])) is None


def test_no_huge_fleet_is_simulated_if_most_executors_are_tiny():
    fleet = fleet_with_loads(a=[0.6, 0.6], b=[], c=[])
    large, *others = fleet.executors
    executors = (large, *(replace(one, capacity=1e-6) for one in others))
    assert needed(Scenario(executors, fleet.holdings)) is None


def test_shards_just_below_the_mark_do_not_suggest_a_wrong_unit():
    assert needed(fleet_with_loads(a=[0.73, 0.73, 0.73])) == 3


def test_light_shards_that_fit_beside_one_just_below_the_mark_need_no_executor():
    assert needed(fleet_with_loads(a=[0.72, 0.02], b=[0.37, 0.37])) == 2


def test_a_heavy_shard_gives_no_number_if_none_would_do_for_the_others():
    options = replace(OPTIONS, quiet_mark=0.9)
    assert needed(fleet_with_loads(a=[0.4, 0.4], b=[0.73]), options) is None
