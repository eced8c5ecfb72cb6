"""Counts the snapshots on which each method's spread comes close to a solver's.

*Spread* is the standard deviation of the executors' loads, divided by their mean. Each method
starts from a hashed placement and runs until it moves nothing. "Within 5 %" can be a ratio or a
difference, so the table counts both.
"""

from collections.abc import Callable, Mapping, Sequence
from statistics import median
from typing import Final, NamedTuple

from bench.balance import solver
from bench.balance.methods import run_until_stable
from bench.balance.placement import Placement
from bench.balance.snapshots import METHODS
from bench.cli import Result
from coordinator.core.planner import best_possible
from tests.rig.load_snapshots import Snapshot, choose_executor_counts
from tests.rig.results import Table, print_progress

COMPARED: Final = ("Hashing", "Uber rule", "Ours", "Our fine tuning", "Ours, tight")
FLEETS: Final = ("Usual fleet", "Smaller fleet")
"""The names of the two sizes that `choose_executor_counts` returns."""
IS_CLOSE: Final[Mapping[str, Callable[[float, float], bool]]] = {
    "within 5 %": lambda spread, best: spread <= 1.05 * best,
    "within 1 %": lambda spread, best: spread <= 1.01 * best,
    "at most 0.05 above": lambda spread, best: spread <= best + 0.05,
    "at most 0.01 above": lambda spread, best: spread <= best + 0.01,
}


class Case(NamedTuple):
    """The spreads for one snapshot on one number of executors."""

    by_method: dict[str, float]
    solver: float
    bound: float
    """No placement has a lower spread. It is 0 unless a shard exceeds an executor's share."""


def run_case(snapshot: Snapshot, executor_count: int, solver_s: float) -> Case:
    """Run the methods. The solver continues from the best of them, or from a greedy packing."""
    placements = {
        name: run_until_stable(METHODS[name](), Placement.by_hash(snapshot.loads, executor_count))
        for name in COMPARED
    }
    starts = [Placement.heaviest_first(snapshot.loads, executor_count), *placements.values()]
    best = solver.lower_spread(min(starts, key=lambda start: start.spread), solver_s)
    case = Case(
        by_method={name: placement.spread for name, placement in placements.items()},
        solver=best.spread,
        bound=best_possible(snapshot.loads, [1.0] * executor_count).spread,
    )
    print_progress(
        f"{snapshot.name} on {executor_count}: ours {case.by_method['Ours']:.5f},"
        f" solver {case.solver:.5f}, lower bound {case.bound:.5f}"
    )
    return case


def compare(snapshots: Sequence[Snapshot], solver_s: float) -> Result:
    """Return the counts and the median spreads, for each of the two fleet sizes."""
    lines, notes = [], []
    for index, fleet in enumerate(FLEETS):
        cases = [run_case(one, choose_executor_counts(one)[index], solver_s) for one in snapshots]
        for label, is_close in IS_CLOSE.items():
            counts = (
                sum(is_close(c.by_method[name], c.solver) for c in cases) for name in COMPARED
            )
            lines.append([f"{fleet}: {label}", *map(str, counts), ""])
        medians = [median(case.by_method[name] for case in cases) for name in COMPARED]
        medians.append(median(case.solver for case in cases))
        lines.append([f"{fleet}: median spread", *(f"{value:.4f}" for value in medians)])
        notes.append(
            f"{fleet}: a shard dominates in {sum(case.bound > 0.0 for case in cases)},"
            f" and the solver is at most {max(case.solver - case.bound for case in cases):.4f}"
            " above a lower bound."
        )
    head = [f"Of {len(snapshots)} snapshots, by spread against the solver's", *COMPARED, "Solver"]
    return Result({"spread": Table(head=head, lines=lines)}, notes=notes)
