"""Runs the planner under a memory ceiling until no shard moves.

The shards are first placed within the ceiling as if their loads were unknown. Balancing passes then
move them, with each plan applied at once.

`place` and `plan_pass` are the product's placement and balancing. They learn of the ceiling through
`Limits`, which has each executor's `Usage` (its shards, memory and ceiling) and each shard's
memory.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import floor, fsum
from typing import Final

from coordinator.api.admin.plans import LEVELS
from coordinator.core.model.eligibility import Limits, Room, Usage
from coordinator.core.planner import (
    Holdings,
    PlanExecutor,
    PlanOptions,
    PlanShard,
    place,
    plan_pass,
)

CEILING_RATIO: Final = 1.25
"""Each executor's memory ceiling, as a multiple of the mean memory per executor."""
PASSES_MAX: Final = 500


@dataclass(frozen=True, slots=True)
class CeilingCase:
    """Shards with a load and a memory size, and the executors to put them on."""

    loads: dict[str, float]
    memory: dict[str, int]
    executors: tuple[str, ...]
    ceiling: int

    @classmethod
    def with_derived_ceiling(
        cls, loads: dict[str, float], memory: dict[str, int], executors: int
    ) -> "CeilingCase":
        """Name the executors and derive their ceiling."""
        return cls(
            loads,
            memory,
            tuple(f"e{number}" for number in range(executors)),
            floor(CEILING_RATIO * sum(memory.values()) / executors),
        )

    def hottest_to_mean(self, owners: Mapping[str, str]) -> float:
        """Return the highest executor load divided by the mean."""
        totals = dict.fromkeys(self.executors, 0.0)
        for key, load in self.loads.items():
            totals[owners[key]] += load
        return max(totals.values()) * len(totals) / fsum(totals.values())


def balance(case: CeilingCase) -> tuple[dict[str, str], int]:
    """Return the planner's final owners and its number of moves. Raises if it breaks a ceiling."""
    executors = [PlanExecutor(name) for name in case.executors]
    unused_executor = Usage(max_memory=case.ceiling)
    limits = Limits(dict.fromkeys(case.executors, unused_executor), case.memory)
    unmeasured = [PlanShard(key, 0.0) for key in case.loads]
    first = place(unmeasured, executors, {}, {}, room=Room(limits))
    if first.unplaced:
        raise ValueError(f"{len(first.unplaced)} shards fit nowhere")
    owners = {choice.key: choice.target for choice in first.placed}
    # The load gaps at which balancing starts and stops. "tight" balances as evenly as it can,
    # however many moves that takes.
    start_gap, stop_gap = LEVELS["tight"] or (0.0, 0.0)
    options = PlanOptions(start_gap=start_gap, stop_gap=stop_gap, budget=32, per_executor=4)
    moves = 0
    for _ in range(PASSES_MAX):
        held: dict[str, list[PlanShard]] = {name: [] for name in case.executors}
        for key, name in owners.items():
            held[name].append(PlanShard(key, case.loads[key]))
        memory_used = {name: sum(case.memory[shard.key] for shard in held[name]) for name in held}
        usage = {name: unused_executor.plus(len(held[name]), memory_used[name]) for name in held}
        holdings = replace(Holdings.of(held), limits=replace(limits, usage=usage))
        plan = plan_pass(executors, holdings, options)
        # A moving shard uses memory at both ends, so the source's use is not reduced in this pass.
        for move in plan.moves:
            owners[move.key] = move.target
            memory_used[move.target] += case.memory[move.key]
        if max(memory_used.values()) > case.ceiling:
            raise ValueError("an executor exceeds the memory ceiling")
        if not plan.moves:
            return owners, moves
        moves += len(plan.moves)
    raise ValueError(f"shards still move after {PASSES_MAX} passes")
