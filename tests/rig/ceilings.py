"""Runs the planner under a memory ceiling until no shard moves.

Tests use it to measure how evenly the planner spreads load when each executor may be given only a
limited amount of memory.

The shards are first placed within the ceiling as if their loads were unknown. Balancing passes then
move them, with each plan applied at once. The planner learns of the ceiling through `Limits`, which
has each shard's memory and each executor's `Usage`: its ceiling, shard count and memory.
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

# `LEVELS` holds named presets of the load differences (gaps) at which balancing starts and stops.
# The preset "tight" balances as evenly as it can, however many moves that takes.
_TIGHT_GAPS: Final = LEVELS["tight"]
assert _TIGHT_GAPS is not None  # only the preset "default" has no gaps of its own
_START_GAP, _STOP_GAP = _TIGHT_GAPS
# A pass makes at most 32 moves, and at most 4 for each executor.
_OPTIONS: Final = PlanOptions(start_gap=_START_GAP, stop_gap=_STOP_GAP, budget=32, per_executor=4)


@dataclass(frozen=True, slots=True)
class CeilingCase:
    """Shards with a load and a memory size, and the executors to put them on."""

    loads: dict[str, float]
    """By shard key."""
    memory: dict[str, int]
    """By shard key."""
    executors: tuple[str, ...]
    ceiling: int
    """The most memory that each executor may be given."""

    @classmethod
    def with_derived_ceiling(
        cls, loads: dict[str, float], memory: dict[str, int], executor_count: int
    ) -> CeilingCase:
        """Name the executors and derive their ceiling."""
        names = tuple(f"e{number}" for number in range(executor_count))
        ceiling = floor(CEILING_RATIO * sum(memory.values()) / executor_count)
        return cls(loads, memory, names, ceiling)

    def hottest_to_mean(self, owners: Mapping[str, str]) -> float:
        """Return the highest executor load divided by the mean."""
        totals = dict.fromkeys(self.executors, 0.0)
        for key, load in self.loads.items():
            totals[owners[key]] += load
        return max(totals.values()) * len(totals) / fsum(totals.values())


def balance_under_ceiling(case: CeilingCase) -> dict[str, str]:
    """Return each shard's final owner. Raises ValueError if the planner exceeds the ceiling."""
    executors = [PlanExecutor(name) for name in case.executors]
    unused_executor = Usage(max_memory=case.ceiling)
    limits = Limits(usage=dict.fromkeys(case.executors, unused_executor), memory=case.memory)
    unmeasured = [PlanShard(key, load=0.0) for key in case.loads]
    placements = place(unmeasured, executors, loads={}, counts={}, room=Room(limits))
    if placements.unplaced:
        raise ValueError(f"{len(placements.unplaced)} shards fit nowhere")
    owners = {placement.key: placement.target for placement in placements.placed}

    for _ in range(PASSES_MAX):
        shards: dict[str, list[PlanShard]] = {name: [] for name in case.executors}
        memory_used = dict.fromkeys(case.executors, 0)
        for key, owner in owners.items():
            shards[owner].append(PlanShard(key, case.loads[key]))
            memory_used[owner] += case.memory[key]
        usage = {
            name: unused_executor.plus(shards=len(shards[name]), memory=memory_used[name])
            for name in case.executors
        }
        holdings = replace(Holdings.of(shards), limits=replace(limits, usage=usage))
        moves = plan_pass(executors, holdings, _OPTIONS).moves
        # A moving shard uses memory at both ends, so the source's use is not reduced in this pass.
        for move in moves:
            owners[move.key] = move.target
            memory_used[move.target] += case.memory[move.key]
        if max(memory_used.values()) > case.ceiling:
            raise ValueError("an executor exceeds the memory ceiling")
        if not moves:
            return owners
    raise ValueError(f"shards still move after {PASSES_MAX} passes")
