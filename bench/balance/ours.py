"""Adapts our planner to the `Rule` interface.

One cycle is one balancing pass, with the same move budget as the other rules.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from bench.balance.fleet import Fleet, executor_name, executor_number
from bench.balance.rules import budget_of
from coordinator.core.planner import (
    Holdings,
    Plan,
    PlanExecutor,
    PlanOptions,
    ShardHold,
    ShardLoads,
    StopReason,
    plan_pass,
)

LEVELS: Final = {
    "default": (0.20, 0.10),
    "level": (0.20, 0.05),
    "tight": (0.006325, 0.006325),
    "calm": (0.45, 0.14),
}
"""Start and stop gaps: the policy default and alternatives. `tight` corresponds to a move price of
2e-5 with no start threshold, and shows the best reachable balance. `calm` is for unpredictable
loads (close to `configs/policies/bursty-functions.toml`)."""


@dataclass(slots=True)
class Ours:
    """Runs one planner pass per cycle."""

    start_gap: float
    stop_gap: float
    quiet_mark: float | None = None
    is_descending: bool = False
    last: Plan | None = None

    def cycle(self, fleet: Fleet, held: Collection[str]) -> list[str]:
        executors = [PlanExecutor(executor_name(at)) for at in range(len(fleet))]
        holdings = Holdings(
            {
                executor_name(at): ShardLoads.of(
                    [key for _, key in shards_there], [load for load, _ in shards_there]
                )
                for at, shards_there in enumerate(fleet.shard_loads)
            },
            holds=dict.fromkeys(held, ShardHold.COOLDOWN),
        )
        options = PlanOptions(
            start_gap=self.stop_gap if self.is_descending else self.start_gap,
            stop_gap=self.stop_gap,
            budget=budget_of(len(fleet.where)),
            quiet_mark=self.quiet_mark,
        )
        plan = plan_pass(executors, holdings, options)
        self.last = plan
        self.is_descending = plan.stop is StopReason.BUDGET
        for move in plan.moves:
            fleet.move(move.key, executor_number(move.target))
        return [move.key for move in plan.moves]
