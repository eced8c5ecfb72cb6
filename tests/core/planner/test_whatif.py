"""The planner's explanatory tools: what-if scenarios, rejected moves and the hash baseline.

A `Scenario` is a hypothetical fleet that can be resized and balanced. A rejection names the rule
that kept a move out of a plan; its `worth` is above 1 if the move's gain justifies its cost. The
hash baseline is the balance that static hashing would give, by modulo or on a consistent-hash ring.
`fleet_with_loads(a=[3, 1], b=[2])` builds executors from the loads of their shards.

An open executor may receive shards, and a source may give them up. A shard's hold is a reason why
it may not move. An executor at or below the `quiet_mark` utilisation keeps its shards.

`start_gap` and `stop_gap` are the imbalances, as fractions of the mean load, at which balancing
starts and stops, and `budget` is the most moves in a plan. `plan.bound` is the best possible
balance. `high_mark` is the highest acceptable utilisation. `snapshot` reads shard loads from
bench/data, and `hashed` places them by the hash of their keys.
"""

from bisect import bisect_right
from hashlib import blake2s

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.core.planner import (
    Holdings,
    MoveEvaluator,
    PlanExecutor,
    PlanOptions,
    PlanShard,
    RejectionRule,
    Scenario,
    ShardHold,
    ShardLoads,
    compute_hash_baseline,
    hash_baseline_incrementally,
    hash_place,
    list_rejections,
    plan_pass,
)
from coordinator.core.planner.rejections import REJECTED_MAX
from coordinator.core.planner.whatif import (
    executors_needed,
    resized,
    simulate_scenario,
    simulate_sizes,
    without_executors,
    without_limits,
    without_temporary_holds,
)
from tests.core.planner.fleets import Fleet, fleet_with_loads, fleets, hashed, snapshot, waterfill

OPTIONS = PlanOptions(start_gap=0.2, stop_gap=0.1, budget=100)


def scenario_of(layout: Fleet) -> Scenario:
    return Scenario(layout.executors, Holdings.of(layout.shards))


def keys_of(scenario: Scenario) -> list[str]:
    return sorted(key for owned in scenario.holdings.by_executor.values() for key in owned.keys)


# Scenarios.


@given(fleets(), st.integers(1, 9))
def test_resizing_a_fleet_neither_loses_nor_duplicates_shards(
    layout: Fleet, executors: int
) -> None:
    scenario = scenario_of(layout)
    changed = resized(scenario, executors)
    assert len(changed.executors) == executors
    if not changed.unplaced:
        assert keys_of(changed) == keys_of(scenario)
        assert changed.load == pytest.approx(scenario.load)
    else:
        assert len(keys_of(changed)) == scenario.shards - changed.unplaced


def test_executors_that_are_gone_leave_their_shards_to_the_least_loaded() -> None:
    changed = without_executors(scenario_of(fleet_with_loads(a=[3, 1], b=[2], c=[9])), {"a"})
    assert {name: owned.total for name, owned in changed.holdings.by_executor.items()} == {
        "b": 6.0,
        "c": 9.0,
    }
    assert [spec.name for spec in changed.executors] == ["b", "c"]
    # Without any executor, all four shards are unplaced.
    result = without_executors(changed, {"b", "c"})
    assert (result.unplaced, result.shards) == (4, 0)


def test_shrinking_removes_closed_and_then_least_loaded_executors() -> None:
    layout = fleet_with_loads(a=[5], b=[1], c=[4], d=[9])
    closed = tuple(
        PlanExecutor("d", is_open=False) if s.name == "d" else s for s in layout.executors
    )
    changed = resized(Scenario(closed, Holdings.of(layout.shards)), executors=2)
    # d's shards move to b, which then has more load than c.
    assert [spec.name for spec in changed.executors] == ["a", "b"]


def test_added_executors_have_the_median_capacity() -> None:
    executors = (PlanExecutor("a", 1.0), PlanExecutor("b", 2.0), PlanExecutor("c", 8.0))
    changed = resized(Scenario(executors, Holdings({})), executors=5)
    assert [(spec.name, spec.capacity) for spec in changed.executors[3:]] == [
        ("+1", 2.0),
        ("+2", 2.0),
    ]
    # An empty fleet has no median, but can still grow.
    assert len(resized(Scenario((), Holdings({})), executors=2).executors) == 2


def test_simulations_ignore_temporary_holds_but_respect_pins() -> None:
    shards = {
        "a": [
            PlanShard("p", 1.0, ShardHold.PINNED),
            PlanShard("c", 1.0, ShardHold.COOLDOWN),
            PlanShard("u", 1.0),
        ],
        "b": [],
    }
    scenario = without_temporary_holds(
        Scenario((PlanExecutor("a", in_flight=4), PlanExecutor("b")), Holdings.of(shards))
    )
    assert scenario.holdings.holds == {"p": ShardHold.PINNED}
    assert [spec.in_flight for spec in scenario.executors] == [0, 0]


def test_simulations_of_each_fleet_size_lie_between_the_best_possible_and_hashing() -> None:
    layout = hashed(snapshot("mergify_like.csv"), executors=12)
    table = {
        row.executors: row for row in simulate_sizes(scenario_of(layout), range(8, 13), OPTIONS)
    }
    for executors, row in table.items():
        after = row.plan.after
        assert after.mean == pytest.approx(scenario_of(layout).load / executors)
        assert row.plan.bound.max <= after.hottest_utilisation + 1e-9
        assert after.hottest_utilisation < row.hash_baseline.modulo.hottest_utilisation
    # Displaced shards are those of the removed executors.
    assert table[12].displaced == 0
    assert table[8].displaced > 0
    # The total load is 566, so eight executors can each stay below 75.
    needed = executors_needed(scenario_of(layout), high_mark=75.0)
    assert needed is not None
    assert needed <= 8
    # The simulated plan for eight executors comes close to that mark.
    assert table[8].plan.after.hottest_utilisation <= 80.0


@given(st.lists(st.floats(0.01, 10.0), min_size=1, max_size=30), st.floats(0.5, 30.0))
def test_the_needed_executor_count_is_minimal(loads: list[float], high_mark: float) -> None:
    loads_by_key = {f"s{at}": load for at, load in enumerate(loads)}
    scenario = Scenario(
        (PlanExecutor("a"),), Holdings({"a": ShardLoads.of(list(loads_by_key), loads)})
    )
    needed = executors_needed(scenario, high_mark)
    # No fleet is enough if one shard exceeds the mark. Otherwise `needed` executors can stay below
    # it, and one fewer cannot.
    if needed is None:
        assert max(loads) > high_mark
    else:
        assert waterfill(loads_by_key, needed).max <= high_mark * (1 + 1e-6)
        assert needed == 1 or sum(loads) / (needed - 1) > high_mark * (1 - 1e-6)


def test_a_scenario_result_is_the_planners_own_plan() -> None:
    scenario = scenario_of(fleet_with_loads(a=[3, 2, 2], b=[1]))
    # `without_limits` lifts the rate limits, so that one plan shows the result of many passes.
    result = simulate_scenario(scenario, without_limits(OPTIONS, scenario.shards))
    assert result.plan == plan_pass(
        scenario.executors, scenario.holdings, without_limits(OPTIONS, scenario.shards)
    )
    assert result.executors == 2


# Rejections.


def rejection_rule(
    shard: PlanShard, executors: tuple[PlanExecutor, ...], loads: dict[str, float], **options: float
) -> str:
    """The rule that rejects moving the shard from a to b, given each executor's total load."""
    # `typical` is the load of a typical shard, as a fraction of the mean executor load.
    evaluator = MoveEvaluator.of_totals(
        executors, loads, PlanOptions(start_gap=0.2, stop_gap=0.1, budget=9, **options), typical=0.5
    )
    verdict = evaluator.evaluate(shard, "a", "b")
    assert verdict is not None
    return verdict.rule


@pytest.mark.parametrize(
    ("shard", "executors", "loads", "expected"),
    [
        (
            PlanShard("s", 1.0),
            (PlanExecutor("a", is_source=False), PlanExecutor("b")),
            {"a": 4, "b": 1},
            # a may not give up shards.
            RejectionRule.SOURCE_WAITS,
        ),
        *(
            (
                PlanShard("s", 1.0, hold),
                (PlanExecutor("a"), PlanExecutor("b")),
                {"a": 4, "b": 1},
                RejectionRule(hold.value),
            )
            for hold in ShardHold
        ),
        (
            PlanShard("s", 1.0),
            (PlanExecutor("a"), PlanExecutor("b", is_open=False)),
            {"a": 4, "b": 1},
            RejectionRule.NOT_OPEN,
        ),
        (
            PlanShard("s", 1.0, None, frozenset("b")),
            (PlanExecutor("a"), PlanExecutor("b")),
            {"a": 4, "b": 1},
            RejectionRule.BANNED,
        ),
        (
            PlanShard("s", 1.0),
            (PlanExecutor("a"), PlanExecutor("b")),
            {"a": 4, "b": 4},
            RejectionRule.NOT_COLDER,
        ),
        (
            PlanShard("s", 3.0),
            (PlanExecutor("a"), PlanExecutor("b")),
            {"a": 4, "b": 1},
            # The move would only reverse the imbalance, to 1 and 4.
            RejectionRule.TOO_HEAVY,
        ),
        (
            PlanShard("s", 0.001),
            (PlanExecutor("a"), PlanExecutor("b")),
            {"a": 4, "b": 1},
            RejectionRule.NOT_WORTH_IT,
        ),
        (
            PlanShard("s", 1.5),
            (PlanExecutor("a"), PlanExecutor("b")),
            {"a": 4, "b": 1},
            # Nothing forbids this move, so the reason given is that better moves come first.
            RejectionRule.OUTSCORED,
        ),
    ],
)
def test_the_first_rule_against_a_move_is_reported(
    shard: PlanShard,
    executors: tuple[PlanExecutor, ...],
    loads: dict[str, float],
    expected: RejectionRule,
) -> None:
    assert rejection_rule(shard, executors, loads) == expected


def test_a_quiet_executor_is_reported_as_quiet() -> None:
    executors = (PlanExecutor("a"), PlanExecutor("b"))
    assert (
        rejection_rule(PlanShard("s", 1.5), executors, {"a": 4.0, "b": 1.0}, quiet_mark=4.0)
        == RejectionRule.QUIET
    )


def test_excluded_executors_are_not_evaluated() -> None:
    evaluator = MoveEvaluator.of_totals(
        (PlanExecutor("a"), PlanExecutor("b", is_open=False, is_source=False)),
        {"a": 1.0},
        OPTIONS,
        # The load of a typical shard, as in `rejection_rule`.
        0.5,
    )
    # The arguments are the shard, the source and the target. There is no verdict for a target that
    # takes no part in balancing, for a move to the source itself, or for an unknown source.
    assert evaluator.evaluate(PlanShard("s", 1.0), "a", "b") is None
    assert evaluator.evaluate(PlanShard("s", 1.0), "a", "a") is None
    assert evaluator.evaluate(PlanShard("s", 1.0), "gone", "a") is None


def test_a_closed_fleet_has_no_rejections_and_an_unloaded_one_has_one_of_zero_worth() -> None:
    closed = (PlanExecutor("a", is_open=False),)
    holdings = Holdings({"a": ShardLoads.of(["s"], [1.0])})
    assert list_rejections(closed, holdings, OPTIONS, plan_pass(closed, holdings, OPTIONS)) == []
    two_open = (PlanExecutor("a"), PlanExecutor("b"))
    without_load = Holdings({"b": ShardLoads.of(["s"], [0.0])})
    rejections = list_rejections(
        two_open, without_load, OPTIONS, plan_pass(two_open, without_load, OPTIONS)
    )
    assert [rejection.rule for rejection in rejections] == [RejectionRule.NOT_COLDER]
    assert rejections[0].worth == 0.0


def test_a_fleet_of_one_executor_has_no_rejections() -> None:
    layout = fleet_with_loads(a=[3, 1])
    holdings = Holdings.of(layout.shards)
    assert (
        list_rejections(
            layout.executors, holdings, OPTIONS, plan_pass(layout.executors, holdings, OPTIONS)
        )
        == []
    )


@given(fleets())
def test_rejections_are_bounded_and_exclude_moved_shards(layout: Fleet) -> None:
    holdings = Holdings.of(layout.shards)
    options = PlanOptions(start_gap=0.1, stop_gap=0.05, budget=3, per_executor=1)
    plan = plan_pass(layout.executors, holdings, options)
    rejections = list_rejections(layout.executors, holdings, options, plan)
    assert len(rejections) <= REJECTED_MAX
    assert not {move.key for move in plan.moves} & {verdict.key for verdict in rejections}
    for verdict in rejections:
        assert verdict.source != verdict.target
        if verdict.rule is RejectionRule.OUTSCORED:
            assert verdict.worth > 1.0
        if verdict.rule is RejectionRule.NOT_WORTH_IT:
            assert verdict.worth <= 1.0 + 1e-9


def test_deferred_moves_are_reported_as_limited() -> None:
    layout = fleet_with_loads(a=[3, 3, 3, 3], b=[], c=[])
    holdings = Holdings.of(layout.shards)
    options = PlanOptions(start_gap=0.1, stop_gap=0.05, budget=9, per_executor=1)
    plan = plan_pass(layout.executors, holdings, options)
    assert RejectionRule.LIMIT in {
        verdict.rule for verdict in list_rejections(layout.executors, holdings, options, plan)
    }


# Hash baseline.


def test_the_modulo_baseline_matches_hash_placement() -> None:
    loads = snapshot("mergify_like.csv")
    names = [f"e{at}" for at in range(10)]
    result = compute_hash_baseline(
        [ShardLoads.of(list(loads), list(loads.values()))], dict.fromkeys(names, 1.0)
    )
    by_hash = dict.fromkeys(names, 0.0)
    for key, executor in hash_place(loads, names).items():
        by_hash[executor] += loads[key]
    assert result.modulo.hottest_utilisation == pytest.approx(max(by_hash.values()))
    assert result.ring.total == result.modulo.total == pytest.approx(sum(loads.values()))
    assert result.ring != result.modulo


def test_a_ring_is_somewhat_uneven_even_with_equal_loads() -> None:
    keys = [str(number) for number in range(3_000)]
    owned = ShardLoads.of(keys, [1.0] * len(keys))
    ring = compute_hash_baseline([owned], dict.fromkeys("abcde", 1.0)).ring
    assert 0.0 < ring.spread < 0.3


def test_the_hash_baseline_runs_in_small_slices() -> None:
    """Building a ring of 1,000 executors at once would block the loop for 0.1 s."""
    keys = [str(number) for number in range(2_000)]
    names = [f"e{number}" for number in range(200)]
    slices = [
        *hash_baseline_incrementally(
            [ShardLoads.of(keys, [1.0] * len(keys))], dict.fromkeys(names, 1.0)
        )
    ]
    # Each slice yields its units of work; 2,000 units hash 100 keys.
    assert max(slices) <= 2_000
    assert len(slices) > 2 * 256  # each of the 256 buckets is built, and later freed, separately


def test_the_bucketed_ring_matches_a_plain_sorted_ring() -> None:
    """With only 200 points, many buckets are empty, and a key can wrap past the last point."""
    points = sorted(
        (blake2s(f"{name}#{n}".encode()).digest(), name) for name in "ab" for n in range(100)
    )
    keys = [str(number) for number in range(500)]
    shares = dict.fromkeys("ab", 0)
    for key in keys:
        at = bisect_right([digest for digest, _ in points], blake2s(key.encode()).digest())
        shares[points[at % len(points)][1]] += 1
    result = compute_hash_baseline(
        [ShardLoads.of(keys, [1.0] * len(keys))], dict.fromkeys("ab", 1.0)
    ).ring
    assert result.hottest_utilisation == max(shares.values())
    assert result.coldest_utilisation == min(shares.values())


def test_there_is_no_hash_baseline_without_executors() -> None:
    assert compute_hash_baseline([ShardLoads.of(["s"], [1.0])], {}).modulo.total == 0.0
