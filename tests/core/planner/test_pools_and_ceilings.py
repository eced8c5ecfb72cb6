"""Balancing plans and what-if simulations respect pools and ceilings.

The ceilings are the most shards (`max_shards`) and the most memory (`max_memory`) that an executor
may be given. There are two pools: executors named `eu...` with their shards, and those named
`us...`.

A `Scenario` is a hypothetical fleet, which the module `whatif` resizes or balances. Its `unplaced`
counts the shards for which no executor has room. A plan has the predicted statistics `after` its
moves, and the best possible balance in `bound`.
"""

import random
from dataclasses import replace

import pytest

from coordinator.core.model.eligibility import Limits, Usage
from coordinator.core.model.pools import Pool, PoolMap
from coordinator.core.planner import (
    BlockedReason,
    Holdings,
    MoveEvaluator,
    MoveReason,
    Plan,
    PlanExecutor,
    PlanOptions,
    PlanShard,
    RejectionRule,
    Scenario,
    WaterMarks,
    list_rejections,
    plan_pass,
    whatif,
)
from tests.core.ceiling_cases import best_hottest_to_mean, skewed_ceiling_case
from tests.rig.ceilings import balance_under_ceiling

# Balancing starts at load differences of 10 % of the mean and ends at 5 %, with up to 100 moves.
OPTIONS = PlanOptions(start_gap=0.1, stop_gap=0.05, budget=100)
POOLS = PoolMap([Pool(name="eu", prefixes=("eu",), zones=("eu",))])  # the rest is the default pool


def zone_of(executor_or_key: str) -> str:
    return executor_or_key[:2]


def build_scenario(loads, memory_by_key=None, **ceilings) -> Scenario:
    """`loads={"us1": [5.0, 2.0]}` gives us1 the shards us1/0 and us1/1 with these loads.

    `ceilings` apply to every executor.
    """
    executors = tuple(
        PlanExecutor(name, zone=zone_of(name), pool=POOLS.of_key(name)) for name in loads
    )
    shards = {}
    for name, shard_loads in loads.items():
        shards[name] = [
            PlanShard(f"{name}/{index}", load) for index, load in enumerate(shard_loads)
        ]
    memory_by_key = memory_by_key or {}
    usage_by_executor = {}
    for executor in executors:
        keys = [shard.key for shard in shards[executor.name]]
        memory = sum(memory_by_key.get(key, 0) for key in keys)
        usage_by_executor[executor.name] = Usage(
            pool=executor.pool, shards=len(keys), memory=memory, **ceilings
        )
    limits = Limits(
        usage=usage_by_executor, memory=memory_by_key, pools=POOLS, new_executor=Usage(**ceilings)
    )
    return Scenario(executors, replace(Holdings.of(shards), limits=limits))


def plan_one_pass(scenario: Scenario, **changes) -> Plan:
    return plan_pass(scenario.executors, scenario.holdings, replace(OPTIONS, **changes))


REGRESSION_SEED = 1048
"""In this seed's fleet, a light shard moves away to make room for a heavy one. If it then moved
back instead, the passes would never end."""


# An urgent pass relieves an overload, and a routine one evens out the remaining differences.
@pytest.mark.parametrize("is_urgent", [False, True], ids=["routine", "urgent"])
@pytest.mark.parametrize("marks", [None, WaterMarks(high=4.0, low=3.0)], ids=["gaps", "marks"])
@pytest.mark.parametrize("seed", [*range(40), REGRESSION_SEED])
def test_passes_on_a_random_fleet_respect_the_budget_pools_and_ceilings_and_converge(
    seed, is_urgent, marks
):
    budget, max_shards, max_memory = 6, 7, 120
    rng = random.Random(seed)
    names = [f"{rng.choice(['eu', 'us', 'us'])}{number}" for number in range(rng.randint(2, 14))]
    loads, memory_by_key = {}, {}
    for name in names:
        # About half of the shards have no load.
        loads[name] = [
            rng.choice([0, 1]) * rng.lognormvariate(0, 1) for _ in range(rng.randint(0, 8))
        ]
    for name in names:
        memory_by_key |= {f"{name}/{index}": rng.randint(0, 40) for index in range(8)}
    scenario = build_scenario(loads, memory_by_key, max_shards=max_shards, max_memory=max_memory)

    for _ in range(50):
        moves = plan_one_pass(scenario, is_urgent=is_urgent, budget=budget, marks=marks).moves
        if not moves:
            return
        assert len(moves) <= budget
        # The ceilings must hold even if no source has released its shard yet.
        keys_by_executor = {
            name: list(owned.keys) for name, owned in scenario.holdings.by_executor.items()
        }
        for move in moves:
            assert zone_of(move.key) == zone_of(move.target)
            keys_of_target = keys_by_executor[move.target]
            keys_of_target.append(move.key)
            assert len(keys_of_target) <= max_shards
            assert sum(memory_by_key[key] for key in keys_of_target) <= max_memory
        scenario = whatif.after_moves(scenario, moves)
    pytest.fail(f"still moving: {moves}")


def test_the_best_possible_balance_shares_load_only_within_a_pool():
    plan = plan_one_pass(build_scenario({"eu1": [3.0] * 4, "eu2": [], "us1": [1.0], "us2": [1.0]}))
    # The eu pool has a load of 12 on two executors.
    assert plan.after.hottest_utilisation == plan.bound.max == 6.0
    assert plan.after.spread == pytest.approx(plan.bound.spread)


COLD_EXECUTOR_IS_FULL = build_scenario({"us1": [5.0, 5.0], "us2": [0.1] * 3}, max_shards=3)


def test_a_cold_executor_at_its_ceiling_gives_up_a_light_shard_to_make_room():
    (move,) = plan_one_pass(COLD_EXECUTOR_IS_FULL).moves
    assert (move.source, move.reason) == ("us2", MoveReason.MAKE_ROOM)


@pytest.mark.parametrize("marks", [None, WaterMarks(high=8.0, low=6.0)])
def test_a_simulation_runs_further_passes_that_use_the_room_made(marks):
    plan = whatif.simulate_scenario(COLD_EXECUTOR_IS_FULL, replace(OPTIONS, marks=marks)).plan
    # us2 ends with one heavy shard and two light ones.
    assert plan.after.hottest_utilisation == pytest.approx(5.0 + 2 * 0.1)


def test_the_further_passes_of_a_simulation_are_limited(monkeypatch):
    monkeypatch.setattr(whatif, "PASSES_MAX", 0)  # does not count the first pass
    plan = whatif.simulate_scenario(COLD_EXECUTOR_IS_FULL, OPTIONS).plan
    assert [move.reason for move in plan.moves] == [MoveReason.MAKE_ROOM]


def test_a_full_pool_is_reported_as_blocked_by_its_ceiling():
    # us1 and us2 are both at the ceiling, and the empty eu1 is in another pool.
    scenario = build_scenario({"us1": [5.0, 5.0], "us2": [0.1, 0.1], "eu1": []}, max_shards=2)
    plan = plan_one_pass(scenario)
    assert plan.moves == ()
    assert plan.blocked.reason is BlockedReason.CEILING
    # A rejection tells an operator which rule kept a move out of the plan.
    rejections = list_rejections(scenario.executors, scenario.holdings, OPTIONS, plan)
    assert {rejection.target for rejection in rejections} == {"us2"}
    assert {rejection.rule for rejection in rejections} == {RejectionRule.NO_ROOM}


# The eu pool has four shards, so it needs both of its executors. One is enough for the us pool.
TWO_EU_AND_THREE_US = build_scenario(
    {"eu1": [0.1] * 3, "eu2": [0.1], "us1": [5.0], "us2": [5.0], "us3": []}, max_shards=3
)


def test_the_largest_zone_is_the_one_with_the_most_capacity():
    assert whatif.largest_zone(TWO_EU_AND_THREE_US) == "us"


def test_shards_of_a_removed_executor_stay_unplaced_if_their_pool_has_no_room():
    without_eu1 = whatif.without_executors(TWO_EU_AND_THREE_US, {"eu1"})
    assert without_eu1.unplaced == 1  # eu2 has room for three of the pool's four shards
    assert whatif.without_executors(without_eu1, {"eu2"}).unplaced == 4


def test_an_added_executor_goes_to_the_pool_that_lacks_room():
    without_eu1 = whatif.without_executors(TWO_EU_AND_THREE_US, {"eu1"})
    assert whatif.resized(without_eu1, executors=5).unplaced == 0


def test_shrinking_spares_the_pool_that_needs_its_executors_for_as_long_as_it_can():
    assert whatif.resized(TWO_EU_AND_THREE_US, executors=3).unplaced == 0
    assert whatif.resized(TWO_EU_AND_THREE_US, executors=2).unplaced == 1  # each pool keeps one


@pytest.mark.parametrize(("shard_count", "executor_count"), [(53, 4), (1350, 8), (1350, 20)])
def test_skewed_loads_under_a_memory_ceiling_end_near_the_best_possible(
    shard_count, executor_count
):
    case = skewed_ceiling_case(shard_count, executor_count)
    owner_by_key = balance_under_ceiling(case)  # raises if a pass exceeds the ceiling
    assert case.hottest_to_mean(owner_by_key) <= 1.05 * best_hottest_to_mean(case)


def test_a_dominant_shard_changes_no_explanation_in_another_pool():
    def explain(loads):
        scenario = build_scenario({"us1": [5.0, 0.5], "us2": [4.0], **loads})
        plan = plan_pass(scenario.executors, scenario.holdings, OPTIONS)
        pool = [one for one in scenario.executors if zone_of(one.name) == "us"]
        evaluator = MoveEvaluator(pool, scenario.holdings, OPTIONS, plan.thresholds)
        return evaluator.evaluate(PlanShard("us1/1", 0.5), "us1", "us2")

    assert explain({"eu1": [900.0], "eu2": [1.0], "eu3": [1.0]}).worth == explain({}).worth > 1.0
