"""Compares the balancing methods on snapshots, which give each shard one constant load.

Each method starts from hashing and runs until it moves nothing. It is scored by the load of its
hottest executor, against a solver's placement or a lower bound.

The methods are static hashing, the rules that Uber and Mergify published, and our planner. "No
guard" lets Uber's rule overload a move's target. "Tight" makes our planner correct even very small
imbalances. A `Fleet` is a placement, with the number of moves that led to it.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Final

from bench.balance import solver
from bench.balance.fleet import Fleet
from bench.balance.methods import Hashing, Mergify, Method, Uber, run_until_stable
from bench.balance.ours import TIGHT_GAP, Ours
from coordinator.core.planner import best_possible
from tests.rig.load_snapshots import Snapshot, executor_counts
from tests.rig.results import Table, print_progress

METHODS: Final[Mapping[str, Callable[[], Method]]] = {
    "Hashing": Hashing,
    "Uber rule": Uber,
    "Uber, no guard": lambda: Uber(is_guarded=False),
    "Mergify rule": Mergify,
    "Ours": Ours,
    "Ours, tight": lambda: Ours(start_gap=TIGHT_GAP, stop_gap=TIGHT_GAP),
}


@dataclass(frozen=True, slots=True)
class Case:
    """One snapshot on one number of executors."""

    label: str
    fleets: list[Fleet]
    """The final placement of each method."""
    best: float
    """The load of the hottest executor in the solver's placement, or its lower bound."""


def run_case(snapshot: Snapshot, executor_count: int, solver_s: float) -> Case:
    """Run every method, and the solver from their best result. If `solver_s` is 0, use a bound."""
    label = f"`{snapshot.name}` on {executor_count}"
    print_progress(label)
    fleets = [
        run_until_stable(method(), Fleet.hashed(snapshot.loads, executor_count))
        for method in METHODS.values()
    ]
    if not solver_s:
        # Every capacity is 1.0, so `max` is a lower bound on the hottest executor's load.
        return Case(label, fleets, best_possible(snapshot.loads, [1.0] * executor_count).max)
    best_fleet = min(fleets, key=lambda fleet: fleet.hottest)
    return Case(label, fleets, solver.improve(best_fleet, solver_s).hottest)


def compare(snapshots: Sequence[Snapshot], solver_s: float) -> Table:
    """Return a row for each case, and three that summarize each method."""
    cases = [
        run_case(snapshot, executor_count, solver_s)
        for snapshot in snapshots
        for executor_count in executor_counts(snapshot)
    ]
    reference = "solver" if solver_s else "bound"
    lines = []
    for case in cases:
        hottest = [*(fleet.hottest for fleet in case.fleets), case.best]
        mean = case.fleets[0].mean  # the same for every placement
        lines.append([case.label, *(f"{load / mean:.3f}" for load in hottest)])
    method_indexes = range(len(METHODS))
    # For each method and case, the fraction by which the hottest executor is above the best.
    excess_by_method = [
        [case.fleets[index].hottest / case.best - 1.0 for case in cases] for index in method_indexes
    ]
    moves = [sum(case.fleets[index].moves for case in cases) for index in method_indexes]
    lines += [
        [
            f"Above the {reference}, mean",
            *(f"{100 * fmean(by_case):.1f} %" for by_case in excess_by_method),
            "",
        ],
        [
            f"Above the {reference}, worst",
            *(f"{100 * max(by_case):.1f} %" for by_case in excess_by_method),
            "",
        ],
        ["Total moves", *(f"{total:,}" for total in moves), ""],
    ]
    return Table(["Hottest ÷ mean", *METHODS, reference.capitalize()], lines)
