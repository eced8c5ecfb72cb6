"""A bounded log of balancing decisions, with their inputs and measured effects.

The log ends with the leader's term. The moves themselves are also recorded as replicated events.
"""

from collections import deque
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import pairwise
from typing import Final

from coordinator.core.planner import (
    FleetStats,
    Holdings,
    Plan,
    PlanExecutor,
    PlanOptions,
    Rejection,
    fleet_stats,
    plan_pass,
)

DECISIONS_MAX: Final = 128
"""Decisions kept: at least ten minutes' worth at one pass every five seconds."""

DRY_RUN_SPACING_S: Final = 720.0
"""A full log first drops the dry runs that follow another within this time. The rest cover more
than a day, although noisy loads can change the proposal in every pass."""

HISTORY_MAX: Final = 256
"""Entries in the pass history. Consecutive passes with the same result share one."""

INPUT_SHARDS_MAX: Final = 200_000
"""Shards in all stored inputs: about 4 MB. The oldest inputs are dropped first. A larger namespace
stores none, so its decisions cannot be replayed."""


class EffectStatus(StrEnum):
    """Whether a decision's effect has been measured."""

    PENDING = "pending"
    """Its moves are in flight, or too recent to show in the loads."""
    MEASURED = "measured"


@dataclass(frozen=True, slots=True)
class PlanInputs:
    """Everything needed to reproduce a plan."""

    executors: tuple[PlanExecutor, ...]
    holdings: Holdings
    options: PlanOptions

    @property
    def shards(self) -> int:
        """The number of shards."""
        return sum(len(held.keys) for held in self.holdings.by_executor.values())


@dataclass(frozen=True, slots=True)
class MeasuredEffect:
    """The balance measured after a decision's moves, or simulated for a dry run."""

    at_ms: int
    figures: FleetStats
    moved_load: float
    """The load of the moved shards at the time of measurement."""


@dataclass(frozen=True, slots=True)
class Decision:
    """A pass that planned moves."""

    id: str
    at_ms: int
    at: float
    """When the pass ran, in the leader's monotonic seconds."""
    plan: Plan
    is_dry: bool
    """Nothing was moved: the mode was `dry_run`."""
    rejected: tuple[Rejection, ...] = ()
    left_out: tuple[str, ...] = ()
    """Shards whose moves were dropped because they changed during planning."""
    inputs: PlanInputs | None = None
    is_by_count: bool = False
    """The plan weighs every shard as 1, so its figures are shard counts."""
    repeats: int = 0
    """How many later dry runs planned the same moves."""
    realised: MeasuredEffect | None = None

    @property
    def effect(self) -> EffectStatus:
        """Whether the effect has been measured."""
        return EffectStatus.PENDING if self.realised is None else EffectStatus.MEASURED


@dataclass(frozen=True, slots=True)
class PassEntry:
    """One pass, or consecutive passes with the same result."""

    first_ms: int
    last_ms: int
    count: int
    outcome: str
    """Why the pass stopped or was skipped."""
    moves: int = 0
    decision: str | None = None
    blocked: str = ""
    """The executor that could not be relieved, and the reason."""


def replay_plan(inputs: PlanInputs) -> Plan:
    """Compute the plan for these inputs. The result is deterministic."""
    return plan_pass(inputs.executors, inputs.holdings, inputs.options)


@dataclass(slots=True)
class DecisionLog:
    """The newest decisions and passes of one namespace."""

    history: deque[PassEntry] = field(default_factory=lambda: deque(maxlen=HISTORY_MAX))
    _by_id: dict[str, Decision] = field(default_factory=dict)
    _of_shard: dict[str, str] = field(default_factory=dict)
    _pending: dict[str, None] = field(default_factory=dict)
    _input_shards: int = 0
    _last_id: int = 0

    def __len__(self) -> int:
        return len(self._by_id)

    def all(self) -> list[Decision]:
        """The stored decisions, newest first."""
        return list(reversed(self._by_id.values()))

    def find(self, decision: str) -> Decision | None:
        """Look up a decision by ID."""
        return self._by_id.get(decision)

    def of_shard(self, key: str) -> Decision | None:
        """The newest decision that planned to move this shard."""
        return self._by_id.get(self._of_shard.get(key, ""))

    def pending(self) -> list[Decision]:
        """The decisions that await measurement, oldest first."""
        return [self._by_id[decision_id] for decision_id in self._pending]

    def new_id(self, at_ms: int) -> str:
        """Generate an increasing ID. It follows the wall clock, so it also grows across terms."""
        self._last_id = max(self._last_id + 1, at_ms)
        return str(self._last_id)

    def add(self, decision: Decision) -> Decision:
        """Store a decision. A repeated dry run only increments the previous one's `repeats`."""
        last = next(reversed(self._by_id.values()), None)
        if last is not None and decision.is_dry and _is_same(last, decision):
            kept = replace(last, repeats=last.repeats + 1)
            self._by_id[last.id] = kept
            return kept
        self._by_id[decision.id] = decision
        self._pending[decision.id] = None
        for move in decision.plan.moves:
            self._of_shard[move.key] = decision.id
        if decision.inputs is not None:
            self._input_shards += decision.inputs.shards
        while len(self._by_id) > DECISIONS_MAX:
            self._forget(self._least_useful())
        while self._input_shards > INPUT_SHARDS_MAX:
            self._drop_inputs()
        return decision

    def record_pass(self, entry: PassEntry) -> None:
        """Add a pass to the history, merging it with the last entry if the result is the same."""
        last = self.history[-1] if self.history else None
        if last is not None and (last.outcome, last.moves, last.decision, last.blocked) == (
            entry.outcome,
            entry.moves,
            entry.decision,
            entry.blocked,
        ):
            self.history[-1] = replace(last, last_ms=entry.last_ms, count=last.count + 1)
        else:
            self.history.append(entry)

    def record_effect(self, decision: str, realised: MeasuredEffect) -> None:
        """Store a decision's measured effect."""
        self._pending.pop(decision, None)
        if decision in self._by_id:
            self._by_id[decision] = replace(self._by_id[decision], realised=realised)

    def _least_useful(self) -> str:
        """The oldest dry run that closely follows another, or else the oldest decision."""
        older = [*self._by_id.values()][:-1]
        for previous, decision in pairwise(older):
            if (
                previous.is_dry
                and decision.is_dry
                and decision.at - previous.at < DRY_RUN_SPACING_S
            ):
                return decision.id
        return older[0].id

    def _forget(self, decision: str) -> None:
        gone = self._by_id.pop(decision)
        self._pending.pop(decision, None)
        if gone.inputs is not None:
            self._input_shards -= gone.inputs.shards
        for move in gone.plan.moves:
            if self._of_shard.get(move.key) == decision:
                del self._of_shard[move.key]

    def _drop_inputs(self) -> None:
        """Drop the oldest stored inputs."""
        oldest = next(decision for decision in self._by_id.values() if decision.inputs is not None)
        self._input_shards -= 0 if oldest.inputs is None else oldest.inputs.shards
        self._by_id[oldest.id] = replace(oldest, inputs=None)


def _is_same(first: Decision, other: Decision) -> bool:
    def moves(decision: Decision) -> list[tuple[str, str, str]]:
        return [(move.key, move.source, move.target) for move in decision.plan.moves]

    return first.is_dry and first.is_by_count == other.is_by_count and moves(first) == moves(other)


def simulate_plan(
    loads: dict[str, float], capacities: dict[str, float], plan: Plan, weights: dict[str, float]
) -> FleetStats:
    """The balance that the fleet would have now if the plan had been applied.

    `weights` holds the current loads of the shards that are still on their planned source.
    """
    after = dict(loads)
    for move in plan.moves:
        weight = weights.get(move.key, 0.0)
        if move.source in after and move.target in after:
            after[move.source] -= weight
            after[move.target] += weight
    return fleet_stats(after, capacities)
