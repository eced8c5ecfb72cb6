"""Properties of the planner's moves and placements on arbitrary fleets.

`plan_fine_tuning` plans routine balancing. It starts if a step (a move, or a swap of two shards)
closes a load gap of `start_gap`, and continues down to `stop_gap`; both are fractions of the mean
load. The potential is the measure of imbalance that it lowers, and a move's gain is that decrease.
A source is an executor that may give up shards, and the bound is the best possible balance.

An open executor may receive shards. A shard with a hold may not move, and a banned executor may not
receive it. A ramp limits what a newly joined executor may receive. `level_idle` evens out shard
counts by moving shards that have almost no load.
"""

import pytest
from hypothesis import assume, example, given, settings
from hypothesis import strategies as st

from coordinator.core.planner import (
    PlanExecutor,
    PlanShard,
    RampAllowance,
    StopReason,
    best_possible,
    fleet_stats,
    place,
)
from tests.core.planner.fleets import (
    Fleet,
    apply_moves,
    fleet_with_loads,
    fleets,
    level_idle,
    load_of,
    plan_fine_tuning,
    potential,
    steps_of,
    utilisations,
)

pytestmark = pytest.mark.long

GAPS = st.sampled_from([(0.2, 0.1), (0.1, 0.05), (0.01, 0.01), (0.0, 0.0)])  # start and stop
BUDGETS = st.sampled_from([0, 1, 2, 3, 100])  # moves per plan
LIMITS = st.sampled_from([None, None, 1, 2, 4])  # concurrent handoffs per executor
ROUNDING = 1e-9

# Enough examples to detect the bugs that were injected into the planner to check these tests.
HYPOTHESIS_SETTINGS = settings(max_examples=50, deadline=None)


@HYPOTHESIS_SETTINGS
@given(fleets(), GAPS, BUDGETS, LIMITS)
def test_every_step_lowers_the_potential_and_keeps_hottest_and_coldest_in_their_range(
    any_fleet: Fleet, gaps: tuple[float, float], budget: int, limit: int | None
) -> None:
    executors, shards = any_fleet.executors, any_fleet.shards
    start_gap, stop_gap = gaps
    plan = plan_fine_tuning(
        executors,
        shards,
        start_gap=start_gap,
        stop_gap=stop_gap,
        budget=budget,
        per_executor=limit,
    )
    # The planner leaves out an executor that can neither receive nor give up a shard.
    taking_part = [
        executor
        for executor in executors
        if executor.is_open or (executor.is_source and shards[executor.name])
    ]
    for step in steps_of(plan.moves):
        before, utilisations_before = (
            potential(shards, taking_part),
            utilisations(shards, taking_part),
        )
        shards = apply_moves(shards, step)
        after = utilisations(shards, taking_part)
        scale = 1.0 + max(utilisations_before)
        # A gap of zero allows steps that gain less than rounding can show.
        if stop_gap > 0.0:
            assert potential(shards, taking_part) < before
        else:
            assert potential(shards, taking_part) <= before + ROUNDING * scale**2
        assert max(after) <= max(utilisations_before) + ROUNDING * scale
        assert min(after) >= min(utilisations_before) - ROUNDING * scale


@HYPOTHESIS_SETTINGS
@given(fleets(), GAPS, BUDGETS, LIMITS)
def test_moves_obey_executor_flags_holds_bans_budget_and_limits(
    any_fleet: Fleet, gaps: tuple[float, float], budget: int, limit: int | None
) -> None:
    plan = plan_fine_tuning(
        any_fleet.executors,
        any_fleet.shards,
        start_gap=gaps[0],
        stop_gap=gaps[1],
        budget=budget,
        per_executor=limit,
    )
    executors = {spec.name: spec for spec in any_fleet.executors}
    placement = {
        shard.key: (name, shard) for name, owned in any_fleet.shards.items() for shard in owned
    }
    assert len(plan.moves) <= budget
    # No shard moves twice in one plan.
    assert len({move.key for move in plan.moves}) == len(plan.moves)
    in_flight = {name: spec.in_flight for name, spec in executors.items()}
    for move in plan.moves:
        executor, shard = placement[move.key]
        assert move.source == executor
        assert move.load == shard.load
        assert shard.hold is None
        assert move.target not in shard.banned
        assert executors[move.source].is_source
        assert executors[move.target].is_open
        in_flight[move.source] += 1
        in_flight[move.target] += 1
    # An executor that was above the limit already gets no further handoff.
    if limit is not None:
        assert all(
            in_flight[name] <= max(limit, spec.in_flight) for name, spec in executors.items()
        )


@HYPOTHESIS_SETTINGS
@given(fleets(), GAPS, st.sampled_from([3, 100]), LIMITS, st.randoms(use_true_random=False))
def test_equal_inputs_in_any_order_give_equal_plans(
    any_fleet: Fleet, gaps: tuple[float, float], budget: int, limit: int | None, shuffler: object
) -> None:
    executors, names = list(any_fleet.executors), list(any_fleet.shards)
    shuffle = shuffler.shuffle  # type: ignore[attr-defined] # hypothesis gives a random.Random
    shuffle(executors)
    shuffle(names)
    shards = {name: list(any_fleet.shards[name]) for name in names}
    for listed in shards.values():
        shuffle(listed)
    options = {"start_gap": gaps[0], "stop_gap": gaps[1], "budget": budget, "per_executor": limit}
    first = plan_fine_tuning(any_fleet.executors, any_fleet.shards, **options)
    assert plan_fine_tuning(executors, shards, **options) == first
    assert level_idle(executors, shards, stop_gap=gaps[1], budget=budget) == level_idle(
        any_fleet.executors, any_fleet.shards, stop_gap=gaps[1], budget=budget
    )


@HYPOTHESIS_SETTINGS
@given(fleets(), st.sampled_from([(0.2, 0.1), (0.05, 0.05)]))
def test_a_second_pass_with_the_moved_shards_in_cooldown_moves_nothing(
    any_fleet: Fleet, gaps: tuple[float, float]
) -> None:
    options = {"start_gap": gaps[0], "stop_gap": gaps[1], "budget": 1000}
    first = plan_fine_tuning(any_fleet.executors, any_fleet.shards, **options)
    assume(first.moves)
    shards = apply_moves(any_fleet.shards, first.moves, with_cooldown=True)
    assert plan_fine_tuning(any_fleet.executors, shards, **options).moves == ()


@HYPOTHESIS_SETTINGS
@given(fleets(), st.sampled_from([(0.2, 0.1), (0.05, 0.05)]), st.sampled_from([2, 1000]))
def test_passes_without_cooldown_converge(
    any_fleet: Fleet, gaps: tuple[float, float], budget: int
) -> None:
    shards = any_fleet.shards
    for _ in range(40):
        plan = plan_fine_tuning(
            any_fleet.executors, shards, start_gap=gaps[0], stop_gap=gaps[1], budget=budget
        )
        if not plan.moves:
            break
        shards = apply_moves(shards, plan.moves)
    else:
        raise AssertionError("still moving after 40 passes")
    assert plan.stop is not StopReason.BUDGET


_TINY_LOADS = st.lists(st.sampled_from([0.0, 2e-5, 5e-5, 9e-5, 2e-4]), max_size=12)


@HYPOTHESIS_SETTINGS
@given(
    st.lists(st.tuples(st.sampled_from([0.0, 0.3, 1.0, 2.5]), _TINY_LOADS), min_size=2, max_size=5),
    st.sampled_from([0.1, 0.006]),
)
@example([(1.0, [5e-5] * 12), (0.3, [5e-5]), (2.5, [])], 0.006)
def test_levelling_by_load_and_by_count_converge_together(
    executors: list[tuple[float, list[float]]], gap: float
) -> None:
    layout = fleet_with_loads(
        **{f"e{at}": [heavy, *tiny_loads] for at, (heavy, tiny_loads) in enumerate(executors)}
    )
    shards = layout.shards
    for _ in range(60):
        moves = plan_fine_tuning(
            layout.executors, shards, start_gap=gap, stop_gap=gap, budget=50
        ).moves
        moves = moves or level_idle(layout.executors, shards, stop_gap=gap, budget=50)
        if not moves:
            break
        shards = apply_moves(shards, moves)
    else:
        raise AssertionError("still moving after 60 passes")


@HYPOTHESIS_SETTINGS
@given(fleets(), GAPS, LIMITS)
def test_figures_and_gains_agree_with_the_moves(
    any_fleet: Fleet, gaps: tuple[float, float], limit: int | None
) -> None:
    executors, shards = any_fleet.executors, any_fleet.shards
    plan = plan_fine_tuning(
        executors, shards, start_gap=gaps[0], stop_gap=gaps[1], budget=100, per_executor=limit
    )
    after = apply_moves(shards, plan.moves)
    taking_part = [
        executor
        for executor in executors
        if executor.is_open or (executor.is_source and shards[executor.name])
    ]
    # The plan's predicted figures are those of the fleet after its moves.
    expected = fleet_stats(
        {item.name: load_of(after, item.name) for item in taking_part},
        {item.name: item.capacity for item in taking_part},
    )
    scale = 1.0 + expected.total
    assert abs(plan.after.spread - expected.spread) <= ROUNDING * scale
    assert abs(plan.after.hottest_utilisation - expected.hottest_utilisation) <= ROUNDING * scale
    assert plan.after.spread <= plan.before.spread + ROUNDING
    # The gains of the moves add up to the fall of the potential.
    open_executors = [executor for executor in executors if executor.is_open]
    if plan.moves:
        mean = expected.total / len(open_executors)
        # Gains are reported in multiples of this unit.
        unit = mean**2 * len(open_executors) / sum(executor.capacity for executor in open_executors)
        fall = potential(shards, taking_part) - potential(after, taking_part)
        assert abs(sum(move.gain for move in plan.moves) * unit - fall) <= ROUNDING * scale**2


@HYPOTHESIS_SETTINGS
@given(fleets(), GAPS)
def test_no_placement_beats_the_bound(any_fleet: Fleet, gaps: tuple[float, float]) -> None:
    plan = plan_fine_tuning(
        any_fleet.executors, any_fleet.shards, start_gap=gaps[0], stop_gap=gaps[1], budget=100
    )
    for figures in (plan.before, plan.after):
        assert plan.bound.spread <= figures.spread + ROUNDING
        assert plan.bound.max <= figures.hottest_utilisation * (1.0 + ROUNDING)


@HYPOTHESIS_SETTINGS
@given(
    st.lists(st.floats(0.0, 1e6), max_size=30),
    st.lists(st.sampled_from([0.25, 1.0, 1.0, 2.0, 5.0]), min_size=1, max_size=6),
    st.lists(st.integers(0, 5), min_size=30, max_size=30),
)
@example([1.0, 2e-311, 2e-311], [0.25, 1.0], [0] * 30)
def test_no_random_placement_beats_the_bound_under_any_capacities(
    shards: list[float], capacities: list[float], targets: list[int]
) -> None:
    loads = {f"s{at}": load for at, load in enumerate(shards)}
    names = [f"e{at}" for at in range(len(capacities))]
    load_by_executor = dict.fromkeys(names, 0.0)
    for load, target in zip(shards, targets, strict=False):
        load_by_executor[names[target % len(names)]] += load
    figures = fleet_stats(load_by_executor, dict(zip(names, capacities, strict=True)))
    bound = best_possible(loads, capacities)
    assert bound.spread <= figures.spread + ROUNDING
    assert bound.max <= figures.hottest_utilisation * (1.0 + ROUNDING)
    assert len(bound.dominant) < len(capacities)


@HYPOTHESIS_SETTINGS
@given(fleets(), st.lists(st.sampled_from([0.0, 1.0, 2.0, 2.0, 7.5]), max_size=12))
def test_unassigned_shards_are_each_placed_once_where_they_are_allowed_or_stay_unplaced(
    any_fleet: Fleet, loads: list[float]
) -> None:
    names = sorted(spec.name for spec in any_fleet.executors)
    unassigned = [
        PlanShard(f"new{at}", load, banned=frozenset(names[: at % 3]))
        for at, load in enumerate(loads)
    ]
    counts = {name: len(owned) for name, owned in any_fleet.shards.items()}
    ramps = {names[0]: RampAllowance(load=3.0, count=2)}
    result = place(unassigned, any_fleet.executors, any_fleet.loads, counts, ramps)
    open_names = {spec.name for spec in any_fleet.executors if spec.is_open}
    banned = {shard.key: shard.banned for shard in unassigned}
    # Every shard is either placed or reported as unplaced, exactly once.
    keys = [placement.key for placement in result.placed] + list(result.unplaced)
    assert sorted(keys) == sorted(banned)
    # Targets are open and not banned.
    assert all(
        placement.target in open_names - banned[placement.key] for placement in result.placed
    )
    # The first executor stays within its ramp.
    ramped = [placement.load for placement in result.placed if placement.target == names[0]]
    assert len(ramped) <= 2
    assert sum(ramped) <= 3.0
    for key in result.unplaced:
        # A shard stays unplaced only if every executor is closed, banned or limited by the ramp.
        unrestricted = open_names - banned[key] - {names[0]}
        assert not unrestricted
    # The order of the input does not matter.
    repeated = place(unassigned[::-1], any_fleet.executors[::-1], any_fleet.loads, counts, ramps)
    assert repeated == result


@HYPOTHESIS_SETTINGS
@given(st.lists(st.floats(0.1, 10.0), min_size=1, max_size=40), st.integers(1, 6))
def test_placing_on_empty_executors_keeps_the_hottest_within_four_thirds_of_the_best(
    loads: list[float], count: int
) -> None:
    executors = [PlanExecutor(f"e{at}") for at in range(count)]
    unassigned = [PlanShard(f"s{at}", load) for at, load in enumerate(loads)]
    load_by_executor = dict.fromkeys((spec.name for spec in executors), 0.0)
    for placement in place(unassigned, executors, {}, {}).placed:
        load_by_executor[placement.target] += placement.load
    # Placing the heaviest first is within 4/3 of the optimum (Graham's bound). The optimum is at
    # least `best_possible`. Also, two of the `count + 1` heaviest shards must share an executor.
    heaviest = sorted(loads, reverse=True)
    floor = best_possible({shard.key: shard.load for shard in unassigned}, [1.0] * count).max
    if len(loads) > count:
        floor = max(floor, heaviest[count - 1] + heaviest[count])
    assert max(load_by_executor.values()) <= floor * 4 / 3 + ROUNDING


@HYPOTHESIS_SETTINGS
@given(fleets(), st.integers(0, 30), LIMITS)
@example(fleet_with_loads(a=[0.0] * 9, b=[1.0], c=[]), 3, None)
def test_levelling_idle_shards_moves_only_idle_ones_and_never_lifts_the_hottest(
    any_fleet: Fleet, budget: int, limit: int | None
) -> None:
    executors, shards = any_fleet.executors, any_fleet.shards
    moves = level_idle(executors, shards, stop_gap=0.1, budget=budget, per_executor=limit)
    assert len(moves) <= budget
    open_executors = [spec for spec in executors if spec.is_open]
    held = {shard.key for owned in shards.values() for shard in owned if shard.hold is not None}
    assert not held & {move.key for move in moves}
    total = sum(load_of(shards, spec.name) for spec in executors)
    assert all(move.load <= total * 1e-4 for move in moves)  # only idle shards
    if moves:
        after = apply_moves(shards, moves)
        assert max(utilisations(after, open_executors)) <= max(utilisations(shards, open_executors))
