"""The balancer's past passes and decisions."""

from typing import Any

from msgspec import Struct

from shard_coordinator.views.plans import PlanView


class RealisedView(Struct, frozen=True):
    """The measured result of a decision. For a dry run, the result it would have had."""

    at: str = ""  #: When the result was measured.
    spread: float = 0.0  #: Standard deviation of executor utilisation, divided by the mean.
    hottest: float = 0.0  #: Highest executor utilisation.
    hottest_executor: str = ""  #: The executor with the highest utilisation.
    moved_load: float = 0.0  #: Measured load of the moved shards.


class DecisionView(Struct, frozen=True):
    """A balancing pass that planned moves."""

    id: str  #: Decision ID.
    at: str = ""  #: When the pass ran.
    dry_run: bool = False  #: Whether the balancer was in dry-run mode and moved nothing.
    moves: int = 0  #: Number of moves.
    moved_load: float = 0.0  #: Total load of the planned moves.
    stopped: str = ""  #: Why planning ended.
    spread_before: float = 0.0  #: Spread before the moves.
    spread_predicted: float = 0.0  #: Predicted spread after the moves.
    hottest_before: float = 0.0  #: Highest utilisation before the moves.
    hottest_predicted: float = 0.0  #: Predicted highest utilisation after the moves.
    effect: str = "pending"  #: Whether the result has been measured yet.
    realised: RealisedView | None = None  #: The measured result.
    repeats: int = 0  #: Number of later dry-run passes that produced the same plan.


class PassRow(Struct, frozen=True):
    """One or more consecutive balancing passes with the same outcome."""

    first_at: str = ""  #: When the first pass ran.
    last_at: str = ""  #: When the last pass ran.
    count: int = 1  #: Number of passes.
    outcome: str = ""  #: Why they ended or were skipped.
    why: str = ""  #: Explanation of `outcome`.
    moves: int = 0  #: Number of planned moves.
    decision: str | None = None  #: Decision ID, if moves were planned.
    blocked: str | None = None  #: Why the busiest executor could not shed load, if it needed to.


class HistoryView(Struct, frozen=True):
    """Balancer activity in the current leader's term."""

    passes: list[PassRow] = []  #: Recent passes, newest first.
    decisions: list[DecisionView] = []  #: Recent decisions, newest first.


class DecisionDetails(Struct, frozen=True):
    """A balancing decision with its plan and inputs."""

    decision: DecisionView  #: Summary of the decision.
    plan: PlanView = PlanView()  #: The plan that was made.
    left_out: list[str] = []  #: Shards not moved because their owner changed during planning.
    executors: list[dict[str, Any]] | None = None  #: The executors given to the planner.
    held: dict[str, str] | None = None
    """Up to 1,000 shards that could not move, each with the reason."""
    replayed: bool | None = None
    """Whether planning again from the same inputs gives the same plan."""
