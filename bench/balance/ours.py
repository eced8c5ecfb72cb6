"""Gives the coordinator's planner the same interface as the other compared balancing methods.

Each pass translates the benchmark's `Placement` into the planner's input, runs the planner, and
applies the planned moves to the placement at once.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace
from math import ceil
from typing import Final, Self

from bench.balance.placement import Placement, executor_name, executor_number
from coordinator.core.model.policy import Policy
from coordinator.core.planner import (
    Holdings,
    PlanExecutor,
    PlanOptions,
    ShardHold,
    ShardLoads,
    StopReason,
    WaterMarks,
    find_shedding,
    plan_pass,
)

DEFAULT_BALANCER_POLICY: Final = Policy().balancer
TIGHT_GAP: Final = 0.006
"""The start gap and stop gap that `shardctl balance plan --level tight` uses."""


@dataclass(slots=True)
class OurPlanner:
    """Our planner, with the same budget as Uber's rule: a pass moves up to 1 % of the shards.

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

    @classmethod
    def tight(cls) -> Self:
        """Return the variant that corrects even tiny imbalances, whatever the moves cost."""
        return cls(start_gap=TIGHT_GAP, stop_gap=TIGHT_GAP)

    def run_pass(self, placement: Placement, in_cooldown: Collection[str]) -> list[str]:
        """Move shards that are not in cooldown, and return the moved keys."""
        shards_by_executor = {}
        for number, owned in enumerate(placement.shards_by_executor):
            keys, loads = [shard.key for shard in owned], [shard.load for shard in owned]
            shards_by_executor[executor_name(number)] = ShardLoads.of(keys, loads)
        # The planner's input: each executor's shards, and those that it may not move.
        holdings = Holdings(
            shards_by_executor, holds=dict.fromkeys(in_cooldown, ShardHold.COOLDOWN)
        )
        options = PlanOptions(
            start_gap=self.stop_gap if self.is_unfinished else self.start_gap,
            stop_gap=self.stop_gap,
            budget=max(2, ceil(len(placement.owner_by_key) / 100)),  # a swap takes two moves
            quiet_mark=self.quiet_mark,
            marks=self.marks,
        )
        executors = [PlanExecutor(name) for name in shards_by_executor]
        plan = plan_pass(executors, holdings, options)
        if self.marks is not None:
            shedding = find_shedding(executors, holdings, self.marks)
            self.marks = replace(self.marks, shedding=shedding)
        self.is_unfinished = plan.stop is StopReason.BUDGET
        for move in plan.moves:
            placement.move(move.key, executor_number(move.target))
        return [move.key for move in plan.moves]
