"""Searches for the placement that minimizes the highest executor load, with OR-tools' CP-SAT.

The balance benchmark uses the result as the reference against which it scores the other methods.
"""

from importlib import import_module
from importlib.util import find_spec
from itertools import product
from math import floor
from typing import Any, Final

from bench.balance.placement import Placement

UNITS_PER_MEAN: Final = 1_000_000
"""The solver needs integers, so loads are rounded down to whole units. The mean executor load
is this many units."""


def is_installed() -> bool:
    """Whether OR-tools can be imported."""
    return find_spec("ortools") is not None


def improve(start: Placement, seconds: float) -> Placement:
    """Return the best placement found from `start`, which is `start` if none is better.

    The limit is in CP-SAT's deterministic seconds, so the result does not depend on the machine.
    """
    cp_model: Any = import_module("ortools.sat.python.cp_model")
    model = cp_model.CpModel()
    executors = range(start.executor_count)
    load_per_unit = start.mean_load / UNITS_PER_MEAN
    units = {key: floor(load / load_per_unit) for key, load in start.load_by_key.items()}

    # The hottest load is at least the mean and the heaviest shard, and at most that of `start`.
    lower_bound = max(sum(units.values()) // start.executor_count, *units.values())
    upper_bound = 0
    for shards in start.shards_by_executor:
        upper_bound = max(upper_bound, sum(units[shard.key] for shard in shards))
    hottest_load = model.new_int_var(lower_bound, upper_bound, "hottest")
    model.add_hint(hottest_load, upper_bound)

    # One variable per shard and executor says whether it runs there. The hints describe `start`.
    runs_on = {}
    for key, executor in product(units, executors):
        runs_on[key, executor] = model.new_bool_var("")
        model.add_hint(runs_on[key, executor], start.owner_by_key[key] == executor)
    for key in units:
        model.add_exactly_one(runs_on[key, executor] for executor in executors)
    for executor in executors:
        model.add(sum(units[key] * runs_on[key, executor] for key in units) <= hottest_load)
    model.minimize(hottest_load)

    solver = cp_model.CpSolver()
    solver.parameters.max_deterministic_time = seconds
    solver.parameters.num_workers = 1
    solver.parameters.cp_model_presolve = False  # it would use up a short time limit
    if solver.solve(model) not in (cp_model.OPTIMAL, cp_model.FEASIBLE):
        return start
    owner_by_key = {
        key: executor for key, executor in runs_on if solver.value(runs_on[key, executor])
    }
    solution = Placement(start.load_by_key, owner_by_key, start.executor_count)
    return solution if solution.hottest_load < start.hottest_load else start
