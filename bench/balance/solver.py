"""Reference results from a constraint solver. Needs OR-tools (`pip install '.[bench]'`).

Within a time limit, it finds the lowest spread, and the fewest moves that bring the hottest
executor near the bound. The first search starts from our planner's result, so its time goes into
improving on that.

The solver uses integers, so loads are rounded to 1/20,000 of the mean executor load. When
minimizing moves they are rounded down, so the proven bound also holds for the exact loads.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from importlib import import_module
from importlib.util import find_spec
from math import floor
from typing import Any, Final

from bench.balance.fleet import Fleet

SHARDS_MAX: Final = 2_000
"""There is one variable per shard and executor. Larger models use up the time limit on loading."""
UNITS_PER_MEAN: Final = 20_000
WORKERS: Final = 2


@dataclass(frozen=True, slots=True)
class FewestMoves:
    """The moves needed to bring the hottest executor below a threshold."""

    found: int | None
    proven: int
    """The solver's proven lower bound on the number of moves."""


def is_installed() -> bool:
    """Whether OR-tools can be imported."""
    return find_spec("ortools") is not None


def most_level(start: Fleet, hint: Mapping[str, int], seconds: float) -> dict[str, int]:
    """Return the placement with the lowest sum of squares found, starting from `hint`.

    This minimizes the spread. Squaring deviations from the mean keeps the value range small. The
    hint is a valid placement, so there is always a result.
    """
    cp_model: Any = import_module("ortools.sat.python.cp_model")
    model = cp_model.CpModel()
    units = _units(start, round_down=False)
    at = _placements(model, start)
    mean = round(sum(units.values()) / len(start))
    squares = []
    for executor in range(len(start)):
        load = sum(units[key] * at[key][executor] for key in at)
        hinted = sum(units[key] for key in at if hint[key] == executor) - mean
        ends = (-mean, sum(units.values()) - mean)
        apart = model.new_int_var(*ends, "")
        square = model.new_int_var(0, max(end * end for end in ends), "")
        model.add(apart == load - mean)
        model.add_multiplication_equality(square, [apart, apart])
        model.add_hint(apart, hinted)
        model.add_hint(square, hinted * hinted)
        squares.append(square)
    for key, executor in hint.items():
        if key in at:
            for one, taken in enumerate(at[key]):
                model.add_hint(taken, one == executor)
    model.minimize(sum(squares))
    solver = _solver(cp_model, seconds)
    if solver.solve(model) not in (cp_model.OPTIMAL, cp_model.FEASIBLE):
        return dict(hint)
    result = {
        key: next(one for one, taken in enumerate(row) if solver.value(taken))
        for key, row in at.items()
    }
    placed = {**hint, **result}
    # Rounding or a timeout can leave the result worse than the hint, so return the better one.
    return min(placed, dict(hint), key=lambda one: _unevenness(start, one))


def fewest_moves(start: Fleet, mark: float, seconds: float) -> FewestMoves:
    """Find the fewest moves that bring every executor to at most `mark`."""
    cp_model: Any = import_module("ortools.sat.python.cp_model")
    model = cp_model.CpModel()
    units = _units(start, round_down=True)
    at = _placements(model, start)
    most = floor(mark / start.mean * UNITS_PER_MEAN)
    for executor in range(len(start)):
        model.add(sum(units[key] * at[key][executor] for key in at) <= most)
    model.minimize(sum(1 - row[start.where[key]] for key, row in at.items()))
    solver = _solver(cp_model, seconds)
    status = solver.solve(model)
    is_found = status in (cp_model.OPTIMAL, cp_model.FEASIBLE)
    proven = max(0, round(solver.best_objective_bound)) if status != cp_model.INFEASIBLE else 0
    return FewestMoves(round(solver.objective_value) if is_found else None, proven)


def _unevenness(start: Fleet, placed: Mapping[str, int]) -> float:
    return Fleet(start.loads, placed, len(start)).figures().spread


def _units(start: Fleet, *, round_down: bool) -> dict[str, int]:
    per_unit = start.mean / UNITS_PER_MEAN
    whole = floor if round_down else round
    return {key: whole(load / per_unit) for key, load in start.loads.items()}


def _placements(model: Any, start: Fleet) -> dict[str, list[Any]]:
    """Create a Boolean per shard and executor. Shards with zero load stay in place."""
    at = {}
    for key, load in start.loads.items():
        if load > 0.0:
            at[key] = [model.new_bool_var("") for _ in range(len(start))]
            model.add_exactly_one(at[key])
    return at


def _solver(cp_model: Any, seconds: float) -> Any:
    solver = cp_model.CpSolver()
    solver.parameters.max_time_in_seconds = seconds
    solver.parameters.num_workers = WORKERS
    return solver
