"""Frees room on a cold executor whose ceiling keeps it from relieving the hottest one.

A swap cannot do this, because a shard in a handoff counts at both ends. So one plan moves light
shards off the cold executor, and a later plan finds the heavy shard's move as an ordinary step.
"""

from bisect import bisect_left
from collections.abc import Generator
from heapq import nsmallest
from typing import Final

from coordinator.core.model.eligibility import Limits, Obstacle, Room
from coordinator.core.planner.model import PlanShard
from coordinator.core.planner.steps import CostModel, Step, make_pair
from coordinator.core.planner.working_state import WorkingState

_HEAVY_CANDIDATES: Final = 4
"""Shards of the hottest executor tried on each side of the ideal load."""

_LIGHT_CANDIDATES: Final = 16
"""Shards of the cold executor tried to make room for one of them."""


def find_room(
    state: WorkingState, limits: Limits, costs: CostModel, threshold: float
) -> Generator[None, None, list[Step]]:
    """Return the best moves that make room, if they and the heavy move score above `threshold`."""
    source = state.sources[-1][1]
    movable = state.movable(source)
    best: list[Step] = []
    for _, target in state.targets[: costs.cold]:
        pair = make_pair(state, source, target)
        middle = bisect_left(movable.loads, pair.ideal)
        near = slice(max(0, middle - _HEAVY_CANDIDATES), middle + _HEAVY_CANDIDATES)
        for key, load in zip(movable.keys[near], movable.loads[near], strict=True):
            heavy = state.holdings.shard(key, load)
            if pair.difference <= 0.0 or state.executors[target].name in heavy.banned:
                continue
            trial = state.clone()
            steps = _clear(trial, Room(limits), heavy, source, target)
            state.work += len(state.shard_loads[target].keys) + 20 * len(state.executors)
            yield
            last = make_pair(trial, source, target)
            gain = last.gain(load) + sum(step.gain for step in steps)
            moved = load + sum(step.shard.load for step in steps)
            score = costs.score(gain, len(steps) + 1, moved)
            # The next plan must prefer the heavy shard to taking a light one back.
            is_next = all(
                costs.score(
                    make_pair(trial, step.target, target).gain(step.shard.load), 1, step.shard.load
                )
                < costs.score(last.gain(load), 1, load)
                for step in steps
            )
            if steps and is_next and last.is_legal(load) and score > threshold:
                best, threshold = steps, score
    return best


def _clear(
    trial: WorkingState, room: Room, heavy: PlanShard, source: int, target: int
) -> list[Step]:
    """Move shards off `target` until `heavy` fits. Returns no steps if that is not possible."""
    name, memory_of = trial.executors[target].name, room.limits.memory_of
    obstacle, hottest = room.obstacle(heavy.key, name), trial.utilisation(source)
    if obstacle in (None, Obstacle.POOL):
        return []
    usage, owned = room.usage(name), trial.shard_loads[target]
    missing = usage.memory + memory_of(heavy.key) - usage.max_memory
    candidates = (
        # The least load per useful memory. The constant makes one large shard beat many idle ones.
        ((load + heavy.load / 20) / freed, key, load)
        for key, load in zip(owned.keys, owned.loads, strict=True)
        if load < heavy.load
        and key not in trial.holdings.holds
        and (freed := min(missing, memory_of(key)) if missing > 0 else 1)
    )
    steps: list[Step] = []
    for _, key, load in nsmallest(_LIGHT_CANDIDATES, candidates):
        shard = trial.holdings.shard(key, load)
        receivers = (
            index
            for utilisation, index in trial.targets
            if index != target
            and (index == source or utilisation + load / trial.capacities[index] < hottest)
            and trial.executors[index].name not in shard.banned
            and not room.obstacle(key, trial.executors[index].name)
        )
        if (receiver := next(receivers, None)) is None:
            continue
        gain = make_pair(trial, target, receiver).gain(load)
        steps.append(Step(target, receiver, shard, None, gain, 0.0))
        trial.shift(target, receiver, load)
        room.add(key, trial.executors[receiver].name)
        room.remove(key, name)
        if not room.obstacle(heavy.key, name):
            return steps
    return []
