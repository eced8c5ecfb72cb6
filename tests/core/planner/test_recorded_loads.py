"""The planner comes close to the best possible balance on the shard loads in bench/data.

Every test starts from a placement by hash. A *gap* is the difference between two executors' loads,
as a fraction of the mean load. Balancing starts if it can close a gap of `start_gap`, and continues
down to `stop_gap`. Executors have a capacity of 1, so their utilisation equals their load.
"""

from math import ceil
from typing import NamedTuple

import pytest

from coordinator.core.planner import (
    FleetStats,
    ImbalanceBound,
)
from tests.core.planner.fleets import (
    Fleet,
    hashed_fleet,
    plan_tuning,
    read_loads,
)

FLIGHTS = "flights_routes_week.csv.gz"
"""The flights of one week on each of 195 routes."""
NPM = "npm_packages_2000.csv.gz"
"""The downloads of 2,000 packages in one month. A few packages are very heavy."""
TENANTS = "mergify_like.csv"
"""Synthetic loads in percent of a core, modelled on figures that Mergify published."""

TIGHT_GAPS = {"start_gap": 0.0063, "stop_gap": 0.0063}
"""With these, even a tiny imbalance is corrected."""
DEFAULT_GAPS = {"start_gap": 0.2, "stop_gap": 0.1}


class Outcome(NamedTuple):
    reached: FleetStats
    best_possible: ImbalanceBound
    move_count: int


def balance_until_stable(fleet: Fleet, **options: float) -> Outcome:
    """Run passes that each move at most 1 % of the shards, until one makes no move."""
    shard_count = sum(len(owned) for owned in fleet.shards.values())
    budget = max(2, ceil(shard_count / 100))
    move_count = 0
    for _ in range(200):
        plan = plan_tuning(fleet, budget=budget, **options)
        if not plan.moves:
            return Outcome(reached=plan.before, best_possible=plan.bound, move_count=move_count)
        move_count += len(plan.moves)
        fleet = fleet.after_moves(plan.moves)
    pytest.fail("shards still move after 200 passes")


@pytest.mark.parametrize(
    ("file_name", "executor_count"),
    [(FLIGHTS, 10), (FLIGHTS, 20), (NPM, 30), (TENANTS, 8), (TENANTS, 16)],
)
def test_tight_gaps_come_very_close_to_the_best_possible_spread(
    file_name: str, executor_count: int
) -> None:
    fleet = hashed_fleet(read_loads(file_name), executor_count)
    outcome = balance_until_stable(fleet, **TIGHT_GAPS)
    assert outcome.reached.spread <= outcome.best_possible.spread * 1.01 + 0.005


@pytest.mark.parametrize(
    ("file_name", "executor_count", "excess_spread_max", "moves_max"),
    [(FLIGHTS, 10, 0.05, 8), (NPM, 30, 0.01, 20), (TENANTS, 10, 0.06, 14)],
)
def test_the_default_gaps_come_close_to_the_best_possible_spread_in_few_moves(
    file_name: str, executor_count: int, excess_spread_max: float, moves_max: int
) -> None:
    fleet = hashed_fleet(read_loads(file_name), executor_count)
    outcome = balance_until_stable(fleet, **DEFAULT_GAPS)
    assert outcome.reached.spread <= outcome.best_possible.spread + excess_spread_max
    assert outcome.move_count <= moves_max


@pytest.mark.parametrize(
    ("executor_count", "best_hottest_load"), [(8, 71), (9, 63), (10, 57), (12, 49), (16, 49)]
)
def test_the_tenants_are_balanced_to_the_best_possible_or_to_the_quiet_mark(
    executor_count: int, best_hottest_load: int
) -> None:
    fleet = hashed_fleet(read_loads(TENANTS), executor_count)
    gaps = {"start_gap": 0.045, "stop_gap": 0.045}  # about 2 to 3 % of a core in these fleets
    outcome = balance_until_stable(fleet, **gaps)
    assert round(outcome.best_possible.max) == best_hottest_load
    near_the_best = 1.03 * outcome.best_possible.max
    assert outcome.reached.hottest_utilisation <= near_the_best

    # An executor whose utilisation is at most `quiet_mark` keeps its shards, which saves moves.
    outcome = balance_until_stable(fleet, **gaps, quiet_mark=65.0)
    assert outcome.reached.hottest_utilisation <= max(65.0, near_the_best)
    assert outcome.move_count <= 15


def test_many_small_passes_reach_the_same_balance_as_one_large_pass() -> None:
    fleet = hashed_fleet(read_loads(FLIGHTS), executor_count=10)
    in_small_passes = balance_until_stable(fleet, start_gap=0.05, stop_gap=0.05).reached
    in_one_pass = plan_tuning(fleet, start_gap=0.05, stop_gap=0.05, budget=1000).after
    assert abs(in_small_passes.spread - in_one_pass.spread) < 0.01


def test_hashing_the_tenants_gives_the_hottest_loads_in_the_datas_readme() -> None:
    loads = read_loads(TENANTS)
    hottest_loads = []
    for executor_count in range(8, 17):
        plan = plan_tuning(hashed_fleet(loads, executor_count), budget=0)
        hottest_loads.append(round(plan.before.hottest_utilisation))
    assert hottest_loads == [185, 124, 109, 129, 111, 84, 83, 100, 139]
