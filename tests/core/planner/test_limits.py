"""Balancing plans and what-if simulations respect pools and ceilings.

A `Scenario` is a hypothetical fleet. `whatif` resizes it or carries out moves, and `unplaced`
counts the shards for which no executor has room. `plan.bound` is the best possible balance.

Ceilings are the most shards (`max_shards`) and the most memory (`max_memory`) that an executor may
be given.

`plan_of` plans one balancing pass, whose `after` is the predicted balance. The gaps in `OPTIONS`
are the imbalances, as fractions of the mean load, at which balancing starts and stops, and `budget`
is the most moves in a plan. An urgent plan relieves an overload quickly. A rejection names the rule
that kept a move out of a plan.
"""

import random
from dataclasses import replace

import pytest

from coordinator.core.model.eligibility import Limits, Usage
from coordinator.core.model.pools import Pool, PoolMap
from coordinator.core.planner import (
    BlockedReason,
    Holdings,
    MoveReason,
    PlanExecutor,
    PlanOptions,
    PlanShard,
    RejectionRule,
    Scenario,
    list_rejections,
    plan_pass,
    whatif,
)
from tests.core.ceiling_cases import best_hottest_to_mean, skewed_ceiling_case
from tests.rig.ceilings import balance

OPTIONS = PlanOptions(start_gap=0.1, stop_gap=0.05, budget=100)
POOLS = PoolMap([Pool(name="eu", prefixes=("eu",), zones=("eu",))])


def scenario(loads, memory=None, **ceilings):
    """Build a fleet from each executor's shard loads. All executors have the same `ceilings`.

    Executors named `eu...` and their shards form one pool, and those named `us...` the default
    pool. Shard keys are `EXECUTOR/INDEX`, and `memory` is by key.
    """
    executors = tuple(PlanExecutor(name, zone=name[:2], pool=POOLS.of_key(name)) for name in loads)
    held = {
        name: [PlanShard(f"{name}/{n}", load) for n, load in enumerate(loads[name])]
        for name in loads
    }
    empty = Usage(**ceilings)
    limits = Limits(dict.fromkeys(loads, empty), memory or {}, pools=POOLS, new_executor=empty)
    return whatif.without_temporary_holds(
        Scenario(executors, replace(Holdings.of(held), limits=limits))
    )


def plan_of(fleet, **options):
    return plan_pass(fleet.executors, fleet.holdings, replace(OPTIONS, **options))


@pytest.mark.parametrize("is_urgent", [False, True])
@pytest.mark.parametrize("seed", [*range(40), 1048])
def test_passes_respect_the_budget_pools_and_ceilings_and_converge(seed, is_urgent):
    rng = random.Random(seed)
    # A random fleet of two pools, in which about half of the shards have no load.
    names = [f"{rng.choice(['eu', 'us', 'us'])}{n}" for n in range(rng.randint(2, 14))]
    loads = {
        name: [rng.choice([0, 1]) * rng.lognormvariate(0, 1) for _ in range(rng.randint(0, 8))]
        for name in names
    }
    memory = {f"{name}/{n}": rng.randint(0, 40) for name in names for n in range(8)}
    fleet = scenario(loads, memory, max_shards=7, max_memory=120)
    for _ in range(50):
        plan = plan_of(fleet, is_urgent=is_urgent, budget=6)
        assert len(plan.moves) <= 6
        # The ceilings must hold even if no source has released its shard yet.
        keys_by_executor = {
            name: [*owned.keys] for name, owned in fleet.holdings.by_executor.items()
        }
        for move in plan.moves:
            keys_by_executor[move.target].append(move.key)
            assert move.key[:2] == move.target[:2]  # the shard stays in its pool
            assert len(keys_by_executor[move.target]) <= 7
            assert sum(memory[key] for key in keys_by_executor[move.target]) <= 120
        if not plan.moves:
            return
        fleet = whatif.after_moves(fleet, plan.moves)
    pytest.fail(f"still moving: {plan.moves}")


def test_the_best_possible_balance_shares_load_only_within_a_pool():
    plan = plan_of(scenario({"eu1": [3.0] * 4, "eu2": [], "us1": [1.0], "us2": [1.0]}))
    # The eu pool has a load of 12 on two executors.
    assert plan.after.hottest_utilisation == plan.bound.max == 6.0
    assert plan.after.spread == pytest.approx(plan.bound.spread)


def test_a_cold_executor_full_of_light_shards_makes_room(monkeypatch):
    fleet = scenario({"us1": [5.0, 5.0], "us2": [0.1] * 3}, max_shards=3)
    # us2 is at its ceiling of three shards, so the first pass only moves one of them away.
    assert [(m.source, m.reason) for m in plan_of(fleet).moves] == [("us2", MoveReason.MAKE_ROOM)]
    # A later pass uses that room: us2 ends with one heavy shard and two light ones.
    assert whatif.simulate_scenario(fleet, OPTIONS).plan.after.hottest_utilisation == pytest.approx(
        5.2
    )
    # Without further passes, the simulation ends after making room.
    monkeypatch.setattr(whatif, "PASSES_MAX", 0)
    assert len(whatif.simulate_scenario(fleet, OPTIONS).plan.moves) == 1


def test_a_full_fleet_is_blocked_by_its_ceiling():
    # Both us executors have their two shards, and the empty eu1 is in another pool.
    fleet = scenario({"us1": [5.0, 5.0], "us2": [0.1, 0.1], "eu1": []}, max_shards=2)
    plan = plan_of(fleet)
    assert (plan.moves, plan.blocked.reason) == ((), BlockedReason.CEILING)
    rejections = list_rejections(fleet.executors, fleet.holdings, OPTIONS, plan)
    assert {(r.target, r.rule) for r in rejections} == {("us2", RejectionRule.NO_ROOM)}


def test_resizing_a_scenario_adds_and_keeps_executors_in_the_pool_that_needs_room():
    fleet = scenario(
        {"eu1": [0.1] * 3, "eu2": [0.1], "us1": [5.0], "us2": [5.0], "us3": []}, max_shards=3
    )
    # The zone with the most executors.
    assert whatif.largest_zone(fleet) == "us"
    without_eu1 = whatif.without_executors(fleet, {"eu1"})
    # The eu pool has four shards, and an executor takes at most three.
    assert without_eu1.unplaced == 1
    assert whatif.without_executors(without_eu1, {"eu2"}).unplaced == 4
    # An added executor goes to the pool that lacks room.
    assert whatif.resized(without_eu1, executors=5).unplaced == 0
    # Shrinking spares that pool while it can: all shards fit on two eu executors and one us.
    assert whatif.resized(fleet, executors=3).unplaced == 0
    assert whatif.resized(fleet, executors=2).unplaced == 1


@pytest.mark.parametrize(("shards", "executors"), [(53, 4), (1350, 8), (1350, 20)])
def test_skewed_loads_under_a_memory_ceiling_end_near_the_lower_bound(shards, executors):
    # The case has shards with uneven loads and memory sizes, and `balance` runs the
    # planner on them.
    case = skewed_ceiling_case(shards, executors)
    final_placement = balance(case)[0]
    # The hottest executor is within 5 % of a load that no placement can get below.
    assert case.hottest_to_mean(final_placement) <= 1.05 * best_hottest_to_mean(case)
