"""Compares the balancing methods on load snapshots: files that give each shard one constant load.

The methods are static hashing, the rules that Uber and Mergify published, and our planner. Each
starts from a hashed placement and runs until it moves nothing.

A cell of the table is the hottest executor's load divided by the mean load, so 1.0 is a perfect
balance. The number of moves follows in parentheses. The last column is the reference: a solver's
placement, or a lower bound. The last rows say how far each method is above the reference.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Final

from bench.balance import solver
from bench.balance.methods import Hashing, MergifyRule, Method, UberRule, run_until_stable
from bench.balance.ours import OurBalancer, OurPlanner
from bench.balance.placement import Placement, hottest_load_bound
from tests.rig.load_snapshots import Snapshot, choose_executor_counts
from tests.rig.results import Table, print_progress

METHODS: Final[Mapping[str, Callable[[], Method]]] = {
    "Hashing": Hashing,
    "Uber rule": UberRule,
    "Uber, no guard": lambda: UberRule(is_guarded=False),  # a move may overload its target
    "Mergify rule": MergifyRule,
    "Ours": OurBalancer,
    "Our fine tuning": OurPlanner,
    "Ours, tight": OurPlanner.tight,  # corrects even very small imbalances
}


@dataclass(frozen=True, slots=True)
class CaseResult:
    """The outcome for one snapshot on one number of executors."""

    label: str
    placement_by_method: dict[str, Placement]
    reference_load: float
    """The load of the hottest executor in the solver's placement, or else a lower bound on it."""

    def table_row(self) -> list[str]:
        mean_load = self.placement_by_method["Hashing"].mean_load  # the same for every method
        cells = [
            f"{placement.hottest_load / mean_load:.3f} ({placement.move_count:,})"
            for placement in self.placement_by_method.values()
        ]
        return [self.label, *cells, f"{self.reference_load / mean_load:.3f}"]

    def excess(self, method: str) -> float:
        """The fraction by which a method's hottest executor is above the reference."""
        return self.placement_by_method[method].hottest_load / self.reference_load - 1.0


def run_case(snapshot: Snapshot, executor_count: int, solver_s: float) -> CaseResult:
    """Run every method, and let the solver improve their best placement for `solver_s` seconds.

    If `solver_s` is 0, the reference is a lower bound instead.
    """
    label = f"`{snapshot.name}` on {executor_count}"
    print_progress(label)
    placement_by_method = {
        name: run_until_stable(create_method(), Placement.by_hash(snapshot.loads, executor_count))
        for name, create_method in METHODS.items()
    }
    if solver_s:
        best = min(placement_by_method.values(), key=lambda placement: placement.hottest_load)
        reference_load = solver.improve(best, solver_s).hottest_load
    else:
        reference_load = hottest_load_bound(snapshot.loads, executor_count)
    return CaseResult(label, placement_by_method, reference_load)


def compare(snapshots: Sequence[Snapshot], solver_s: float) -> Table:
    """Return two rows per snapshot, for two numbers of executors, and two summary rows.

    Moves are not added up, because one case can have nearly all of them.
    """
    cases = [
        run_case(snapshot, executor_count, solver_s)
        for snapshot in snapshots
        for executor_count in choose_executor_counts(snapshot)
    ]
    reference = "solver" if solver_s else "bound"
    mean_row = [f"Above the {reference}, mean"]
    worst_row = [f"Above the {reference}, worst"]
    for method in METHODS:
        excesses = [case.excess(method) for case in cases]
        mean_row.append(f"{100 * fmean(excesses):.1f} %")
        worst_row.append(f"{100 * max(excesses):.1f} %")
    # The summary rows have an empty cell in the reference's column.
    summary_rows = [[*row, ""] for row in (mean_row, worst_row)]
    return Table(
        head=["Hottest ÷ mean (number of moves)", *METHODS, reference.capitalize()],
        lines=[case.table_row() for case in cases] + summary_rows,
    )
