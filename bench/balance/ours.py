"""Gives the coordinator's planner the same interface as the other compared balancing methods.

Each pass translates the benchmark's `Placement` into the planner's input, runs the planner, and
applies the planned moves to the placement at once.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace
from math import ceil
from typing import Final, Self

from bench.balance.methods import PASSES_MAX
from bench.balance.placement import Placement, executor_name, executor_number
from coordinator.core.balancing.trackers.modes import LEVEL
from coordinator.core.model.policy import Policy
from coordinator.core.planner import (
    Holdings,
    Plan,
    PlanExecutor,
    PlanOptions,
    ShardHold,
    ShardLoads,
    StopReason,
    WaterMarks,
    find_evening_pools,
    find_shedding,
    plan_pass,
)

DEFAULT_BALANCER_POLICY: Final = Policy().balancer
TIGHT_GAP: Final = 0.006
"""The start gap and stop gap that `shardctl balance plan --level tight` uses."""


@dataclass(slots=True)
class OurPlanner:
    """Our fine tuning, with the same budget as Uber's rule: a pass moves up to 1 % of the shards.

    A gap is the difference between two executors' loads, as a fraction of the mean load.
    """

    start_gap: float = DEFAULT_BALANCER_POLICY.start_gap
    """Balancing starts when a move or swap would close a gap of at least this size."""
    stop_gap: float = DEFAULT_BALANCER_POLICY.stop_gap
    """Once it has started, it continues down to gaps of this size."""
    quiet_mark: float | None = None
    """If set, an executor keeps its shards while its absolute load is at most this."""
    marks: WaterMarks | None = None
    """If set, two absolute loads between which an executor sheds load."""
    is_unfinished: bool = False
    """Whether the last pass used up its budget. The next then continues down to `stop_gap`."""
    evening_pools: frozenset[str] = frozenset()
    """What the last plan passes on to the next, within an urgent rebalance."""

    @classmethod
    def tight(cls) -> Self:
        """Return the variant that corrects even tiny imbalances, whatever the moves cost."""
        return cls(start_gap=TIGHT_GAP, stop_gap=TIGHT_GAP)

    def run_pass(self, placement: Placement, in_cooldown: Collection[str]) -> list[str]:
        """Move shards that are not in cooldown, and return the moved keys."""
        options = PlanOptions(
            start_gap=self.stop_gap if self.is_unfinished else self.start_gap,
            stop_gap=self.stop_gap,
            budget=max(2, ceil(len(placement.owner_by_key) / 100)),  # a swap takes two moves
        )
        plan = self._plan_and_move(placement, in_cooldown, options)
        self.is_unfinished = plan.stop is StopReason.BUDGET
        return [move.key for move in plan.moves]

    def _plan_and_move(
        self, placement: Placement, in_cooldown: Collection[str], options: PlanOptions
    ) -> Plan:
        shards_by_executor = {}
        for number, owned in enumerate(placement.shards_by_executor):
            keys, loads = [shard.key for shard in owned], [shard.load for shard in owned]
            shards_by_executor[executor_name(number)] = ShardLoads.of(keys, loads)
        # The planner's input: each executor's shards, and those that it may not move.
        holdings = Holdings(
            shards_by_executor, holds=dict.fromkeys(in_cooldown, ShardHold.COOLDOWN)
        )
        options = replace(options, quiet_mark=self.quiet_mark, marks=self.marks)
        executors = [PlanExecutor(name) for name in shards_by_executor]
        plan = plan_pass(executors, holdings, options)
        if options.is_urgent:
            self.evening_pools = find_evening_pools(executors, holdings, options, plan)
        if self.marks is not None:
            shedding = find_shedding(executors, holdings, self.marks)
            self.marks = replace(self.marks, shedding=shedding)
        for move in plan.moves:
            placement.move(move.key, executor_number(move.target))
        return plan


@dataclass
class OurBalancer(OurPlanner):
    """Both planners in the leader's order: urgent moves if they are due, or else fine tuning.

    Urgent moves are due in the first pass, as after a change of the fleet, and while an executor
    is underused. The leader also makes them for a full executor, but these have no capacity, and
    for one that turns hot, but these loads are constant.
    """

    is_first_pass: bool = True

    def run_pass(self, placement: Placement, in_cooldown: Collection[str]) -> list[str]:
        """Return the moved keys. An urgent rebalance takes seconds, so it counts as one pass."""
        is_due = self.is_first_pass or _has_underused(placement)
        self.is_first_pass = False
        if is_due and (moved := self._level(placement)):
            self.is_unfinished = False
            return moved
        return super().run_pass(placement, in_cooldown)

    def _level(self, placement: Placement) -> list[str]:
        """Plan in rounds, within the default limits on concurrent moves and without a cooldown."""
        moved: list[str] = []
        for _ in range(PASSES_MAX):
            options = PlanOptions(
                is_urgent=True,
                evens_counts=LEVEL.evens_counts,
                count_gap=self.start_gap,
                evening_pools=self.evening_pools if moved else frozenset(),
                start_gap=0.0 if moved else self.start_gap,
                stop_gap=self.stop_gap,
                budget=DEFAULT_BALANCER_POLICY.max_in_flight,
                per_executor=DEFAULT_BALANCER_POLICY.max_in_flight_per_executor,
            )
            plan = self._plan_and_move(placement, (), options)
            if not plan.moves:
                return moved
            moved += [move.key for move in plan.moves]
        raise RuntimeError(f"{self} does not converge")


def _has_underused(placement: Placement) -> bool:
    """Whether an executor has at most half its share of both shards and load."""
    mean_count = len(placement.owner_by_key) / placement.executor_count
    return any(
        len(shards) <= mean_count / 2 and load <= placement.mean_load / 2
        for shards, load in zip(placement.shards_by_executor, placement.executor_loads, strict=True)
    )
