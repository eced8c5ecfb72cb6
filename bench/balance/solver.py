"""Searches for the placement that minimizes the highest executor load, with OR-tools' CP-SAT.

The balance benchmark scores the other methods against this result. A `Fleet` is a placement: which
executor has which shard.
"""

from importlib import import_module
from importlib.util import find_spec
from math import floor
from typing import Any, Final

from bench.balance.fleet import Fleet

UNITS_PER_MEAN: Final = 1_000_000
"""The solver needs integers, so loads are rounded to this fraction of the mean executor load."""


def is_installed() -> bool:
    """Whether OR-tools can be imported."""
    return find_spec("ortools") is not None


def improve(start: Fleet, seconds: float) -> Fleet:
    """Return the best placement found from `start`, which is `start` if none is better.

    The limit is in CP-SAT's deterministic seconds, so the result does not depend on the machine.
    """
    cp_model: Any = import_module("ortools.sat.python.cp_model")
    model, executors, unit = cp_model.CpModel(), range(len(start)), start.mean / UNITS_PER_MEAN
    units = {key: floor(load / unit) for key, load in start.loads.items()}
    # The hottest load is at least the mean and the heaviest shard, and at most that of `start`.
    lowest = max(sum(units.values()) // len(start), *units.values())
    highest = max(sum(units[key] for _, key in shards) for shards in start.shards)
    hottest = model.new_int_var(lowest, highest, "hottest")
    model.add_hint(hottest, highest)
    # One variable per shard and executor says whether it runs there. The hints describe `start`.
    is_on = {(key, number): model.new_bool_var("") for key in units for number in executors}
    for (key, number), variable in is_on.items():
        model.add_hint(variable, start.owners[key] == number)
    for key in units:
        model.add_exactly_one(is_on[key, number] for number in executors)
    for number in executors:
        model.add(sum(units[key] * is_on[key, number] for key in units) <= hottest)
    model.minimize(hottest)

    solver = cp_model.CpSolver()
    solver.parameters.max_deterministic_time = seconds
    solver.parameters.num_workers = 1
    solver.parameters.cp_model_presolve = False  # it would use up a short time limit
    if solver.solve(model) not in (cp_model.OPTIMAL, cp_model.FEASIBLE):
        return start
    owners = {key: number for (key, number), variable in is_on.items() if solver.value(variable)}
    return min(start, Fleet(start.loads, owners, len(start)), key=lambda fleet: fleet.hottest)
