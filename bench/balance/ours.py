"""Adapts our planner to `Method`, the interface of the balancing methods that are compared.

`run_pass` runs the planner once, applies its moves to a `Fleet` (a model of which executor has
which shard), and returns the moved keys.

A gap is a difference in load between executors, as a fraction of the mean load. Balancing starts
when it could close a gap of `start_gap`, and continues down to gaps of `stop_gap`. It takes no load
off an executor at or below the utilization `quiet_mark`.
"""

from collections.abc import Collection
from dataclasses import dataclass
from math import ceil
from typing import Final

from bench.balance.fleet import Fleet, executor_name
from coordinator.core.model.policy import Policy
from coordinator.core.planner import (
    Holdings,
    PlanExecutor,
    PlanOptions,
    ShardHold,
    ShardLoads,
    StopReason,
    plan_pass,
)

DEFAULTS: Final = Policy().balancer
TIGHT_GAP: Final = 0.006
"""The `start_gap` and `stop_gap` of the variant "Ours, tight", which ignores the cost of moves."""


@dataclass(slots=True)
class Ours:
    """Our planner, with the same budget as Uber's rule: a pass moves up to 1 % of the shards."""

    start_gap: float = DEFAULTS.start_gap
    stop_gap: float = DEFAULTS.stop_gap
    quiet_mark: float | None = None
    is_unfinished: bool = False
    """Whether the last pass ran out of moves. The next then continues down to `stop_gap`."""

    def run_pass(self, fleet: Fleet, in_cooldown: Collection[str]) -> list[str]:
        shards = {
            executor_name(number): ShardLoads.of(
                [key for _, key in owned], [load for load, _ in owned]
            )
            for number, owned in enumerate(fleet.shards)
        }
        # The planner's input: each executor's shards, and those that it may not move.
        holdings = Holdings(shards, holds=dict.fromkeys(in_cooldown, ShardHold.COOLDOWN))
        options = PlanOptions(
            start_gap=self.stop_gap if self.is_unfinished else self.start_gap,
            stop_gap=self.stop_gap,
            budget=max(2, ceil(len(fleet.owners) / 100)),  # a swap takes two moves
            quiet_mark=self.quiet_mark,
        )
        plan = plan_pass([PlanExecutor(name) for name in shards], holdings, options)
        self.is_unfinished = plan.stop is StopReason.BUDGET
        for move in plan.moves:
            fleet.move(move.key, int(move.target))
        return [move.key for move in plan.moves]
