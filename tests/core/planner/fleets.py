"""Builds the planner's input for tests, and applies its plans.

The planner is a pure function from executors and their shards to a `Plan` of moves. *Fine tuning*
is its routine balancing, as opposed to the urgent plans that relieve an overload. The `options` of
the functions here are fields of `PlanOptions`.

Among the options, `budget` is the most moves in a plan. Balancing starts if a move would close a
load gap of `start_gap`, and continues down to `stop_gap`. Both are fractions of the mean executor
load. The planner works in slices, and `run_to_completion` runs them all.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import fsum
from pathlib import Path
from typing import Any

from coordinator.core.planner import (
    Holdings,
    ImbalanceBound,
    Move,
    Plan,
    PlanExecutor,
    PlanOptions,
    PlanShard,
    best_possible,
    hash_place,
    rebalance,
    run_to_completion,
)
from coordinator.core.planner.idle import plan_idle_moves
from tests.rig.load_snapshots import read_snapshot

DATA = Path(__file__).parents[3] / "bench" / "data"


@dataclass(frozen=True)
class Fleet:
    """Executors, and the shards of each by executor name. Methods return changed copies."""

    executors: tuple[PlanExecutor, ...]
    shards: dict[str, list[PlanShard]]

    @property
    def holdings(self) -> Holdings:
        """The shards in the form that the planner takes."""
        return Holdings.of(self.shards)

    @property
    def loads(self) -> dict[str, float]:
        """The total load by executor name."""
        return {
            executor.name: _total_load(self.shards[executor.name]) for executor in self.executors
        }

    @property
    def utilisations(self) -> list[float]:
        loads = self.loads
        return [loads[executor.name] / executor.capacity for executor in self.executors]

    def with_executors_changed(self, *names: str, **changes: Any) -> Fleet:
        """Change fields of the named executors."""
        executors = [
            replace(executor, **changes) if executor.name in names else executor
            for executor in self.executors
        ]
        return Fleet(tuple(executors), self.shards)

    def with_shards_changed(self, *keys: str, **changes: Any) -> Fleet:
        """Change fields of the shards with these keys."""
        shards = {}
        for name, owned in self.shards.items():
            shards[name] = [
                replace(shard, **changes) if shard.key in keys else shard for shard in owned
            ]
        return Fleet(self.executors, shards)

    def with_all_shards_changed(self, *, on: str, **changes: Any) -> Fleet:
        """Change fields of all shards on one executor."""
        return self.with_shards_changed(*(shard.key for shard in self.shards[on]), **changes)

    def after_moves(self, moves: Sequence[Move]) -> Fleet:
        shards = {name: list(owned) for name, owned in self.shards.items()}
        for move in moves:
            shard = next(shard for shard in shards[move.source] if shard.key == move.key)
            shards[move.source].remove(shard)
            shards[move.target].append(shard)
        return Fleet(self.executors, shards)


def _total_load(shards: Sequence[PlanShard]) -> float:
    return fsum(shard.load for shard in shards)


def fleet_with_shards(**shards: list[PlanShard]) -> Fleet:
    """Build one open executor of capacity 1 for each keyword."""
    return Fleet(tuple(PlanExecutor(name) for name in shards), shards)


def fleet_with_loads(**loads: Sequence[float]) -> Fleet:
    """`fleet_with_loads(a=[3, 2], b=[])` gives executor a the shards a0 and a1, and b none."""
    shards = {}
    for name, shard_loads in loads.items():
        shards[name] = [
            PlanShard(f"{name}{index}", float(load)) for index, load in enumerate(shard_loads)
        ]
    return fleet_with_shards(**shards)


def read_loads(file_name: str) -> dict[str, float]:
    """Read the shard loads, by key, from a file in bench/data."""
    return dict(read_snapshot(DATA / file_name).loads)


def hashed_fleet(loads: Mapping[str, float], executor_count: int) -> Fleet:
    """Place each shard by the hash of its key modulo the executor count."""
    shards: dict[str, list[PlanShard]] = {f"e{index:02d}": [] for index in range(executor_count)}
    for key, name in hash_place(loads, list(shards)).items():
        shards[name].append(PlanShard(key, loads[key]))
    return fleet_with_shards(**shards)


def plan_fine_tuning(
    executors: Sequence[PlanExecutor], shards: Mapping[str, Sequence[PlanShard]], **options: Any
) -> Plan:
    """Like `plan_tuning`, but without a `Fleet` and without defaults for the gaps and budget."""
    slices = rebalance.plan_tuning(executors, Holdings.of(shards), PlanOptions(**options))
    return run_to_completion(slices)


def plan_tuning(fleet: Fleet, **options: Any) -> Plan:
    """Plan a pass of fine tuning. By default, it closes load gaps of 10 % in up to 100 moves."""
    defaults = {"start_gap": 0.1, "stop_gap": 0.1, "budget": 100}
    return plan_fine_tuning(fleet.executors, fleet.shards, **(defaults | options))


def plan_idle_levelling(fleet: Fleet, **options: Any) -> tuple[Move, ...]:
    """Plan moves of idle shards, which have almost no load, to even out shard counts."""
    defaults = {"start_gap": 0.0, "stop_gap": 0.1, "budget": 1000}
    slices = plan_idle_moves(fleet.executors, fleet.holdings, PlanOptions(**(defaults | options)))
    return run_to_completion(slices)


def bound_for_equal_executors(loads: Mapping[str, float], executor_count: int) -> ImbalanceBound:
    """The best possible balance of these shard loads on this many executors of capacity 1."""
    return best_possible(loads, capacities=[1.0] * executor_count)


def keys_sources_and_targets(plan: Plan) -> list[tuple[str, str, str]]:
    return [(move.key, move.source, move.target) for move in plan.moves]


def group_into_steps(moves: Sequence[Move]) -> list[list[Move]]:
    """A step is a single move, or the two consecutive moves of a swap."""
    steps: list[list[Move]] = []
    for move in moves:
        previous_step = steps[-1] if steps else []
        if len(previous_step) == 1 and previous_step[0].key == move.swap_with:
            previous_step.append(move)
        else:
            steps.append([move])
    return steps
