"""What-if simulations: the balance that a fleet would have with more or fewer executors.

A `Scenario` is a hypothetical fleet, whose `holdings` are the shards of each executor. Its `shards`
and `load` are totals, and `unplaced` counts the shards for which no executor is left.
`fleet_with_loads(a=[3, 1], b=[2])` builds executors from the loads of their shards. `high_mark` is
the highest acceptable utilisation.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.core.planner import (
    Holdings,
    PlanExecutor,
    PlanOptions,
    PlanShard,
    Scenario,
    ShardHold,
    plan_pass,
)
from coordinator.core.planner.capacity import simulate_sizes
from coordinator.core.planner.whatif import (
    resized,
    simulate_scenario,
    without_executors,
    without_limits,
    without_temporary_holds,
)
from tests.core.planner.fleets import (
    Fleet,
    fleet_with_loads,
    fleet_with_shards,
    hashed_fleet,
    read_loads,
)
from tests.core.planner.strategies import arbitrary_fleets

# The default imbalances at which balancing starts and stops, and up to 100 moves per plan.
OPTIONS = PlanOptions(start_gap=0.2, stop_gap=0.1, budget=100)


def scenario_of(fleet: Fleet) -> Scenario:
    return Scenario(fleet.executors, fleet.holdings)


def assigned_keys(scenario: Scenario) -> list[str]:
    keys = []
    for owned in scenario.holdings.by_executor.values():
        keys += owned.keys
    return sorted(keys)


@given(fleet=arbitrary_fleets(), executor_count=st.integers(1, 9))
def test_resizing_a_fleet_neither_loses_nor_duplicates_shards(
    fleet: Fleet, executor_count: int
) -> None:
    before = scenario_of(fleet)
    after = resized(before, executor_count)
    assert len(after.executors) == executor_count
    assert len(assigned_keys(after)) + after.unplaced == before.shards
    if after.unplaced == 0:
        assert assigned_keys(after) == assigned_keys(before)
        assert after.load == pytest.approx(before.load)
        assert after.heaviest == before.heaviest


def test_the_shards_of_a_removed_executor_go_to_the_least_loaded() -> None:
    scenario = scenario_of(fleet_with_loads(a=[3, 1], b=[2], c=[9]))
    without_a = without_executors(scenario, {"a"})
    loads = {name: owned.total for name, owned in without_a.holdings.by_executor.items()}
    assert loads == {"b": 6.0, "c": 9.0}
    assert [executor.name for executor in without_a.executors] == ["b", "c"]
    without_any = without_executors(without_a, {"b", "c"})
    assert (without_any.unplaced, without_any.shards) == (4, 0)


def test_shrinking_removes_closed_and_then_least_loaded_executors() -> None:
    fleet = fleet_with_loads(a=[5], b=[1], c=[4], d=[9]).with_executors_changed("d", is_open=False)
    shrunk = resized(scenario_of(fleet), executors=2)
    # d's shard moves to b, which then has more load than c.
    assert [executor.name for executor in shrunk.executors] == ["a", "b"]


def test_added_executors_have_the_median_capacity() -> None:
    executors = (
        PlanExecutor("a", capacity=1.0),
        PlanExecutor("b", capacity=2.0),
        PlanExecutor("c", capacity=8.0),
    )
    grown = resized(Scenario(executors, Holdings({})), executors=5)
    added = {executor.name: executor.capacity for executor in grown.executors[3:]}
    assert added == {"+1": 2.0, "+2": 2.0}


def test_an_empty_fleet_can_grow() -> None:
    empty = Scenario(executors=(), holdings=Holdings({}))
    assert len(resized(empty, executors=2).executors) == 2


def test_simulations_ignore_cooldowns_and_handoffs_in_flight_but_respect_pins() -> None:
    shards = [
        PlanShard("pinned", load=1.0, hold=ShardHold.PINNED),
        PlanShard("cooling down", load=1.0, hold=ShardHold.COOLDOWN),
        PlanShard("free", load=1.0),
    ]
    fleet = fleet_with_shards(a=shards, b=[]).with_executors_changed("a", in_flight=4)
    scenario = without_temporary_holds(scenario_of(fleet))
    assert scenario.holdings.holds == {"pinned": ShardHold.PINNED}
    assert [executor.in_flight for executor in scenario.executors] == [0, 0]


@pytest.fixture
def tenants_on_12() -> Scenario:
    """Shards with a total load of 566, placed by hash on twelve executors."""
    return scenario_of(hashed_fleet(read_loads("mergify_like.csv"), executor_count=12))


def test_each_simulated_size_is_balanced_between_the_best_possible_and_hashing(
    tenants_on_12: Scenario,
) -> None:
    results = list(simulate_sizes(tenants_on_12, range(8, 13), OPTIONS))
    assert [result.executors for result in results] == [8, 9, 10, 11, 12]
    for result in results:
        # The baseline places each shard by its hash, modulo the number of executors.
        balanced, hashed = result.plan.after, result.hash_baseline.modulo
        assert balanced.mean == pytest.approx(tenants_on_12.load / result.executors)
        # `bound.max` is the best possible.
        assert result.plan.bound.max <= balanced.hottest_utilisation + 1e-9
        assert balanced.hottest_utilisation < hashed.hottest_utilisation
    # `displaced` counts the shards of removed executors.
    on_8, *_, on_12 = results
    assert on_8.displaced > 0
    assert on_12.displaced == 0


def test_a_shrunk_fleet_is_balanced_to_near_its_mean_load(tenants_on_12: Scenario) -> None:
    (on_8,) = simulate_sizes(tenants_on_12, [8], OPTIONS)
    assert on_8.plan.after.hottest_utilisation <= 80.0  # the mean is 566 / 8, or about 71


def test_a_simulation_without_ceilings_is_a_single_pass_of_the_planner() -> None:
    scenario = scenario_of(fleet_with_loads(a=[3, 2, 2], b=[1]))
    # `without_limits` lifts the rate limits, so that one pass goes as far as many real ones.
    options = without_limits(OPTIONS, scenario.shards)
    result = simulate_scenario(scenario, options)
    assert result.plan == plan_pass(scenario.executors, scenario.holdings, options)
    assert result.executors == 2
