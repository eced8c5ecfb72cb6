"""Searches for a placement that minimizes the highest load or the spread, with OR-tools' CP-SAT.

The balance benchmark uses the result as the reference against which it scores the other methods.
"""

from collections.abc import Iterable
from heapq import nlargest
from importlib import import_module
from importlib.util import find_spec
from math import floor, isqrt
from typing import Any, Final

from bench.balance.placement import Placement

UNITS_PER_MEAN: Final = 1_000_000
"""The solver needs integers, so loads are rounded down to whole units. The mean executor load
is this many units."""

SPREAD_SHARDS_MAX: Final = 100
"""`lower_spread` moves only this many shards, the heaviest, to keep its quadratic model small."""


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

    runs_on = _add_shards(model, start, units)
    for executor in executors:
        model.add(sum(units[key] * runs_on[key, executor] for key in units) <= hottest_load)
    model.minimize(hottest_load)
    solution = _solve(model, runs_on, start, seconds)
    return solution if solution.hottest_load < start.hottest_load else start


def lower_spread(start: Placement, seconds: float) -> Placement:
    """Like `improve`, but minimize the sum of the squared differences from the mean load."""
    model: Any = import_module("ortools.sat.python.cp_model").CpModel()
    load_per_unit = start.mean_load / UNITS_PER_MEAN
    units = {key: round(load / load_per_unit) for key, load in start.load_by_key.items()}
    movable = nlargest(SPREAD_SHARDS_MAX, units, key=units.__getitem__)
    runs_on = _add_shards(model, start, movable)
    differences = [
        sum(units[shard.key] for shard in shards) - UNITS_PER_MEAN
        for shards in start.shards_by_executor
    ]
    # In a better placement, no single square exceeds the sum of those of `start`.
    limit = isqrt(sum(difference**2 for difference in differences))
    squares = []
    for executor, before in enumerate(differences):
        left = sum(units[key] for key in movable if start.owner_by_key[key] == executor)
        arrived = sum(units[key] * runs_on[key, executor] for key in movable)
        difference, square = (
            model.new_int_var(-limit, limit, ""),
            model.new_int_var(0, limit**2, ""),
        )
        model.add(difference == before - left + arrived)
        model.add_multiplication_equality(square, difference, difference)
        model.add_hint(difference, before)
        model.add_hint(square, before**2)
        squares.append(square)
    model.minimize(sum(squares))
    solution = _solve(model, runs_on, start, seconds)
    return solution if solution.spread < start.spread else start


def _add_shards(model: Any, start: Placement, keys: Iterable[str]) -> dict[tuple[str, int], Any]:
    """Add a variable per shard and executor: whether it runs there. The hints describe `start`."""
    runs_on, executors = {}, range(start.executor_count)
    for key in keys:
        for executor in executors:
            runs_on[key, executor] = model.new_bool_var("")
            model.add_hint(runs_on[key, executor], start.owner_by_key[key] == executor)
        model.add_exactly_one(runs_on[key, executor] for executor in executors)
    return runs_on


def _solve(
    model: Any, runs_on: dict[tuple[str, int], Any], start: Placement, seconds: float
) -> Placement:
    cp_model: Any = import_module("ortools.sat.python.cp_model")
    solver = cp_model.CpSolver()
    solver.parameters.max_deterministic_time = seconds
    solver.parameters.num_workers = 1
    solver.parameters.cp_model_presolve = False  # it would use up a short time limit
    if solver.solve(model) not in (cp_model.OPTIMAL, cp_model.FEASIBLE):
        return start
    placed = {key: executor for key, executor in runs_on if solver.value(runs_on[key, executor])}
    return Placement(start.load_by_key, start.owner_by_key | placed, start.executor_count)
