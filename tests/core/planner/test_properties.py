"""Properties of routine balancing and of placement, on arbitrary fleets.

`plan_tuning` plans routine balancing in *steps*: single moves, or swaps of two shards. It starts if
a step closes a load gap of `start_gap`, and continues down to `stop_gap`; both are fractions of the
mean load. `budget` is the most moves in a plan, and `per_executor` the most concurrent handoffs of
one executor. A plan has the fleet's statistics `before` and `after` its moves, and the best
possible balance in `bound`.

`plan_idle_levelling` evens out shard counts by moving shards that have almost no load.

A `Fleet` is the planner's input: executors and the shards of each. An executor `is_source` if it
may give up shards. A *cooldown* keeps a shard in place after a move. `bound.max` is the lowest
possible utilisation of the hottest executor, and a *dominant* shard is so heavy that it is best run
alone.
"""

import random
from math import fsum
from statistics import fmean

import pytest
from hypothesis import assume, example, given, settings
from hypothesis import strategies as st

from coordinator.core.planner import (
    FleetStats,
    ImbalanceBound,
    PlanExecutor,
    PlanShard,
    RampAllowance,
    ShardHold,
    StopReason,
    best_possible,
    fleet_stats,
    place,
)
from tests.core.planner.fleets import (
    Fleet,
    bound_for_equal_executors,
    fleet_with_loads,
    group_into_steps,
    plan_idle_levelling,
    plan_tuning,
)
from tests.core.planner.move_checks import assert_moves_are_allowed
from tests.core.planner.strategies import arbitrary_fleets

pytestmark = pytest.mark.long

GAP_OPTIONS = st.sampled_from(
    [
        {"start_gap": 0.2, "stop_gap": 0.1},
        {"start_gap": 0.1, "stop_gap": 0.05},
        {"start_gap": 0.01, "stop_gap": 0.01},
        {"start_gap": 0.0, "stop_gap": 0.0},
    ]
)
GAP_OPTIONS_FROM_5_PERCENT = st.sampled_from(
    [{"start_gap": 0.2, "stop_gap": 0.1}, {"start_gap": 0.05, "stop_gap": 0.05}]
)
BUDGETS = st.sampled_from([0, 1, 2, 3, 100])
HANDOFF_LIMITS = st.sampled_from([None, None, 1, 2, 4])
ROUNDING = 1e-9
IDLE_RATIO = 1e-4
"""An idle shard has at most this fraction of the mean executor load."""

# Enough examples to detect the bugs that were injected into the planner to check these tests.
HYPOTHESIS_SETTINGS = settings(max_examples=50, deadline=None)


def without_ignored_executors(fleet: Fleet) -> Fleet:
    """The planner ignores an executor that can neither receive nor give up a shard."""
    executors = [
        executor
        for executor in fleet.executors
        if executor.is_open or (executor.is_source and fleet.shards[executor.name])
    ]
    return Fleet(tuple(executors), fleet.shards)


def squared_imbalance(fleet: Fleet) -> float:
    """What routine balancing lowers: the sum of (load - fair load) ** 2 / capacity."""
    loads = fleet.loads
    level = fsum(loads.values()) / fsum(executor.capacity for executor in fleet.executors)
    return fsum(
        (loads[executor.name] - level * executor.capacity) ** 2 / executor.capacity
        for executor in fleet.executors
    )


@HYPOTHESIS_SETTINGS
@given(fleet=arbitrary_fleets(), gaps=GAP_OPTIONS, budget=BUDGETS, handoff_limit=HANDOFF_LIMITS)
def test_every_step_lowers_the_imbalance_and_never_widens_the_range_of_utilisations(
    fleet: Fleet, gaps, budget, handoff_limit
) -> None:
    plan = plan_tuning(fleet, **gaps, budget=budget, per_executor=handoff_limit)
    before = without_ignored_executors(fleet)
    for step in group_into_steps(plan.moves):
        after = before.after_moves(step)
        scale = 1.0 + max(before.utilisations)  # rounding errors grow with the values
        if gaps["stop_gap"] > 0.0:
            assert squared_imbalance(after) < squared_imbalance(before)
        else:  # a gap of zero allows steps that gain less than rounding can show
            assert squared_imbalance(after) <= squared_imbalance(before) + ROUNDING * scale**2
        assert max(after.utilisations) <= max(before.utilisations) + ROUNDING * scale
        assert min(after.utilisations) >= min(before.utilisations) - ROUNDING * scale
        before = after


@HYPOTHESIS_SETTINGS
@given(fleet=arbitrary_fleets(), gaps=GAP_OPTIONS, budget=BUDGETS, handoff_limit=HANDOFF_LIMITS)
def test_moves_obey_executor_flags_holds_bans_budget_and_limits(
    fleet: Fleet, gaps, budget, handoff_limit
) -> None:
    plan = plan_tuning(fleet, **gaps, budget=budget, per_executor=handoff_limit)
    assert_moves_are_allowed(fleet, plan.moves, budget, handoff_limit)


def shuffled(fleet: Fleet, rng: random.Random) -> Fleet:
    """Return the same fleet with its executors and shards listed in another order."""
    executors = rng.sample(fleet.executors, len(fleet.executors))
    names = rng.sample(list(fleet.shards), len(fleet.shards))
    shards = {name: rng.sample(fleet.shards[name], len(fleet.shards[name])) for name in names}
    return Fleet(tuple(executors), shards)


@HYPOTHESIS_SETTINGS
@given(
    fleet=arbitrary_fleets(),
    gaps=GAP_OPTIONS,
    budget=st.sampled_from([3, 100]),
    handoff_limit=HANDOFF_LIMITS,
    rng=st.randoms(use_true_random=False),
)
def test_equal_inputs_in_any_order_give_equal_plans(
    fleet: Fleet, gaps, budget, handoff_limit, rng
) -> None:
    reordered = shuffled(fleet, rng)
    options = {**gaps, "budget": budget, "per_executor": handoff_limit}
    assert plan_tuning(reordered, **options) == plan_tuning(fleet, **options)
    options = {"stop_gap": gaps["stop_gap"], "budget": budget}
    assert plan_idle_levelling(reordered, **options) == plan_idle_levelling(fleet, **options)


@HYPOTHESIS_SETTINGS
@given(fleet=arbitrary_fleets(), gaps=GAP_OPTIONS_FROM_5_PERCENT)
def test_a_second_pass_with_the_moved_shards_in_cooldown_moves_nothing(fleet: Fleet, gaps) -> None:
    moves = plan_tuning(fleet, **gaps, budget=1000).moves
    assume(moves)
    moved_keys = [move.key for move in moves]
    after = fleet.after_moves(moves).with_shards_changed(*moved_keys, hold=ShardHold.COOLDOWN)
    assert plan_tuning(after, **gaps, budget=1000).moves == ()


@HYPOTHESIS_SETTINGS
@given(fleet=arbitrary_fleets(), gaps=GAP_OPTIONS_FROM_5_PERCENT, budget=st.sampled_from([2, 1000]))
def test_passes_without_cooldown_converge(fleet: Fleet, gaps, budget) -> None:
    for _ in range(40):
        plan = plan_tuning(fleet, **gaps, budget=budget)
        if not plan.moves:
            assert plan.stop is not StopReason.BUDGET
            return
        fleet = fleet.after_moves(plan.moves)
    pytest.fail("still moving after 40 passes")


@st.composite
def one_load_and_many_tiny_ones(draw: st.DrawFn) -> list[float]:
    """The tiny loads lie around the limit below which a shard counts as idle."""
    tiny_loads = st.lists(st.sampled_from([0.0, 2e-5, 5e-5, 9e-5, 2e-4]), max_size=12)
    return [draw(st.sampled_from([0.0, 0.3, 1.0, 2.5])), *draw(tiny_loads)]


@HYPOTHESIS_SETTINGS
@given(
    loads_by_executor=st.lists(one_load_and_many_tiny_ones(), min_size=2, max_size=5),
    gap=st.sampled_from([0.1, 0.006]),
)
@example(loads_by_executor=[[1.0] + [5e-5] * 12, [0.3, 5e-5], [2.5]], gap=0.006)
def test_balancing_by_load_and_by_count_do_not_undo_each_other(loads_by_executor, gap) -> None:
    fleet = fleet_with_loads(**dict(zip("abcde", loads_by_executor, strict=False)))
    for _ in range(60):
        moves = plan_tuning(fleet, start_gap=gap, stop_gap=gap, budget=50).moves
        if not moves:
            moves = plan_idle_levelling(fleet, stop_gap=gap, budget=50)
        if not moves:
            return
        fleet = fleet.after_moves(moves)
    pytest.fail("still moving after 60 passes")


@HYPOTHESIS_SETTINGS
@given(fleet=arbitrary_fleets(), gaps=GAP_OPTIONS, handoff_limit=HANDOFF_LIMITS)
def test_the_predicted_statistics_are_those_after_the_moves(
    fleet: Fleet, gaps, handoff_limit
) -> None:
    plan = plan_tuning(fleet, **gaps, budget=100, per_executor=handoff_limit)
    before = without_ignored_executors(fleet)
    after = before.after_moves(plan.moves)
    expected = fleet_stats(
        after.loads, {executor.name: executor.capacity for executor in after.executors}
    )
    scale = 1.0 + expected.total  # rounding errors grow with the values
    assert abs(plan.after.spread - expected.spread) <= ROUNDING * scale
    assert abs(plan.after.hottest_utilisation - expected.hottest_utilisation) <= ROUNDING * scale
    assert plan.after.spread <= plan.before.spread + ROUNDING


@HYPOTHESIS_SETTINGS
@given(fleet=arbitrary_fleets(), gaps=GAP_OPTIONS, handoff_limit=HANDOFF_LIMITS)
def test_the_gains_of_the_moves_add_up_to_the_fall_of_the_squared_imbalance(
    fleet: Fleet, gaps, handoff_limit
) -> None:
    moves = plan_tuning(fleet, **gaps, budget=100, per_executor=handoff_limit).moves
    if not moves:
        return  # there are no gains, and there may be no open executor
    before = without_ignored_executors(fleet)
    fall = squared_imbalance(before) - squared_imbalance(before.after_moves(moves))

    # Gains are relative to the squared imbalance of an average open executor that has no load.
    total_load = fsum(before.loads.values())
    open_capacities = [executor.capacity for executor in fleet.executors if executor.is_open]
    mean_load = total_load / len(open_capacities)
    gain_unit = mean_load**2 / fmean(open_capacities)
    total_gain = sum(move.gain for move in moves) * gain_unit
    assert abs(total_gain - fall) <= ROUNDING * (1.0 + total_load) ** 2


def assert_within_bound(stats: FleetStats, bound: ImbalanceBound) -> None:
    assert bound.spread <= stats.spread + ROUNDING
    assert bound.max <= stats.hottest_utilisation * (1.0 + ROUNDING)


@HYPOTHESIS_SETTINGS
@given(fleet=arbitrary_fleets(), gaps=GAP_OPTIONS)
def test_no_plan_beats_its_bound(fleet: Fleet, gaps) -> None:
    plan = plan_tuning(fleet, **gaps, budget=100)
    assert_within_bound(plan.before, plan.bound)
    assert_within_bound(plan.after, plan.bound)


@HYPOTHESIS_SETTINGS
@given(
    shard_loads=st.lists(st.floats(0.0, 1e6), max_size=30),
    capacities=st.lists(st.sampled_from([0.25, 1.0, 1.0, 2.0, 5.0]), min_size=1, max_size=6),
    owner_indexes=st.lists(st.integers(0, 5), min_size=30, max_size=30),
)
# These tiny loads vanish when added to the first. Those of 2e-311 are subnormal floats.
@example(shard_loads=[1.0, 2e-311, 2e-311], capacities=[0.25, 1.0], owner_indexes=[0] * 30)
@example(shard_loads=[1.0, 1e-20, 1e-20], capacities=[1.0, 1.0, 1.0], owner_indexes=[0] * 30)
def test_no_random_placement_beats_the_bound_under_any_capacities(
    shard_loads, capacities, owner_indexes
) -> None:
    names = [f"e{index}" for index in range(len(capacities))]
    load_by_executor = dict.fromkeys(names, 0.0)
    # There is an owner index for each of the up to 30 shards. It wraps around in a small fleet.
    for load, owner_index in zip(shard_loads, owner_indexes, strict=False):
        load_by_executor[names[owner_index % len(names)]] += load
    stats = fleet_stats(load_by_executor, dict(zip(names, capacities, strict=True)))
    bound = best_possible({f"s{index}": load for index, load in enumerate(shard_loads)}, capacities)
    assert_within_bound(stats, bound)
    # A dominant shard gets an executor of its own, and one executor must remain for the rest.
    assert len(bound.dominant) < len(capacities)


@HYPOTHESIS_SETTINGS
@given(
    fleet=arbitrary_fleets(),
    loads=st.lists(st.sampled_from([0.0, 1.0, 2.0, 2.0, 7.5]), max_size=12),
)
def test_each_unassigned_shard_is_placed_once_where_it_is_allowed_or_stays_unplaced(
    fleet: Fleet, loads
) -> None:
    names = sorted(executor.name for executor in fleet.executors)
    # In turn, shards are banned from no executor, from the first, and from the first two.
    shards = [
        PlanShard(f"new{index}", load, banned=frozenset(names[: index % 3]))
        for index, load in enumerate(loads)
    ]
    counts = {name: len(owned) for name, owned in fleet.shards.items()}
    # One executor is in its ramp-up, and may receive only this much.
    ramping_up, allowance = names[0], RampAllowance(load=3.0, count=2)
    ramps = {ramping_up: allowance}

    result = place(shards, fleet.executors, fleet.loads, counts, ramps)

    open_names = {executor.name for executor in fleet.executors if executor.is_open}
    allowed_targets = {shard.key: open_names - shard.banned for shard in shards}
    placed_keys = [placement.key for placement in result.placed]
    assert sorted([*placed_keys, *result.unplaced]) == sorted(shard.key for shard in shards)
    for placement in result.placed:
        assert placement.target in allowed_targets[placement.key]
    for key in result.unplaced:  # only the ramp can have kept it off an allowed executor
        assert allowed_targets[key] <= {ramping_up}
    ramped_loads = [placement.load for placement in result.placed if placement.target == ramping_up]
    assert len(ramped_loads) <= allowance.count
    assert sum(ramped_loads) <= allowance.load
    # The order of the input does not matter.
    assert place(shards[::-1], fleet.executors[::-1], fleet.loads, counts, ramps) == result


@HYPOTHESIS_SETTINGS
@given(
    loads=st.lists(st.floats(0.1, 10.0), min_size=1, max_size=40), executor_count=st.integers(1, 6)
)
def test_placing_on_empty_executors_keeps_the_hottest_within_four_thirds_of_the_best(
    loads, executor_count
) -> None:
    """That is Graham's bound for placing the heaviest shards first."""
    executors = [PlanExecutor(f"e{index}") for index in range(executor_count)]
    shards = [PlanShard(f"s{index}", load) for index, load in enumerate(loads)]
    load_by_executor = {executor.name: 0.0 for executor in executors}
    for placement in place(shards, executors, loads={}, counts={}).placed:
        load_by_executor[placement.target] += placement.load

    best = bound_for_equal_executors(
        {shard.key: shard.load for shard in shards}, executor_count
    ).max
    if len(loads) > executor_count:
        # With n executors, two of the n + 1 heaviest shards must share one.
        heaviest_first = sorted(loads, reverse=True)
        best = max(best, heaviest_first[executor_count - 1] + heaviest_first[executor_count])
    assert max(load_by_executor.values()) <= best * 4 / 3 + ROUNDING


@HYPOTHESIS_SETTINGS
@given(fleet=arbitrary_fleets(), budget=st.integers(0, 30), handoff_limit=HANDOFF_LIMITS)
@example(fleet=fleet_with_loads(a=[0.0] * 9, b=[1.0], c=[]), budget=3, handoff_limit=None)
def test_evening_out_counts_moves_only_idle_shards_and_never_raises_the_hottest(
    fleet: Fleet, budget, handoff_limit
) -> None:
    moves = plan_idle_levelling(fleet, budget=budget, per_executor=handoff_limit)
    assert len(moves) <= budget
    # The total load stands in for the mean, which cannot exceed it.
    idle_load_max = IDLE_RATIO * sum(fleet.loads.values())
    for move in moves:
        assert move.key not in fleet.holdings.holds
        assert move.load <= idle_load_max
    open_only = Fleet(
        tuple(executor for executor in fleet.executors if executor.is_open), fleet.shards
    )
    hottest_before = max(open_only.utilisations, default=0.0)
    assert max(open_only.after_moves(moves).utilisations, default=0.0) <= hottest_before
