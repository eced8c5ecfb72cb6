"""Evens out the number of idle shards per executor.

Idle shards are too light to be moved for their load, so thousands could collect on a few executors.
No move raises an executor above the hottest one.
"""

from bisect import insort
from collections.abc import Iterable

from coordinator.core.planner.incremental import EXECUTOR_WORK, Incremental
from coordinator.core.planner.limits import RampUse
from coordinator.core.planner.model import (
    Holdings,
    Move,
    MoveReason,
    PlanExecutor,
    PlanOptions,
    PlanShard,
)
from coordinator.core.planner.placement import IDLE_RATIO
from coordinator.core.planner.steps import score_threshold, typical_shard
from coordinator.core.planner.working_state import WorkingState

# An executor sheds idle shards above 1.25 times the mean count plus one. The slack absorbs rounding
# and shards that are only sometimes idle.
_SLACK_RATIO, _SLACK_COUNT = 1.25, 1.0


def plan_idle_moves(
    executors: Iterable[PlanExecutor], holdings: Holdings, options: PlanOptions
) -> Incremental[tuple[Move, ...]]:
    """Plan moves that even out the open executors' idle shards per unit of capacity.

    Held shards are counted but not moved. A shard is idle only if fine tuning would never move it;
    otherwise the two could move it back and forth forever.
    """
    state = WorkingState(executors, holdings)
    yield len(state.executors) * EXECUTOR_WORK
    if not state.open_count:
        return ()
    typical = (yield from typical_shard(state)) if state.total > 0.0 else 0.0
    threshold = score_threshold(options.stop_gap, typical) * state.unit
    idle_load = min(state.load_mean * IDLE_RATIO, state.negligible_load(threshold))
    counts: list[int] = []
    for owned in state.shard_loads:
        counts.append(len([1 for load in owned.loads if load <= idle_load]))
        yield len(owned.loads)
    leveller = _IdleLeveller(state, counts, idle_load, options)
    moves: list[Move] = []
    while len(moves) < options.budget and (move := leveller.next_move()) is not None:
        moves.append(move)
        yield len(state.executors)
    return tuple(moves)


class _IdleLeveller:
    """Chooses the next move of an idle shard among the executors that can receive shards."""

    def __init__(
        self, state: WorkingState, counts: list[int], idle_load: float, options: PlanOptions
    ) -> None:
        self._state = state
        self._limit = options.per_executor
        self._ramps = RampUse(options.ramps)
        self._counts = counts
        self._idle_load = idle_load
        self._in_flight = [executor.in_flight for executor in state.executors]
        self._movable: dict[int, list[PlanShard]] = {}
        open_indexes = [index for index, executor in enumerate(state.executors) if executor.is_open]
        capacity = sum(state.capacities[index] for index in open_indexes)
        mean = sum(counts[index] for index in open_indexes) / capacity
        self._count_limits = [
            mean * executor.capacity * _SLACK_RATIO + _SLACK_COUNT for executor in state.executors
        ]
        self._hottest = max(state.utilisation(index) for index in open_indexes)
        """The highest utilisation. It is computed once: idle moves never raise it and barely lower
        it."""
        self._by_share = sorted((self._share(index), index) for index in open_indexes)

    def next_move(self) -> Move | None:
        """Move the lightest idle shard from the fullest eligible executor to the emptiest."""
        sources = (
            (share, index)
            for share, index in sorted(self._by_share, key=lambda entry: (-entry[0], entry[1]))
            if self._may_give(index)
        )
        for share, source in sources:
            shard = self._idle(source)[-1]
            for _, target in self._by_share:
                if self._may_take(target, share, shard):
                    return self._move(source, target)
            return None
        return None

    def _idle(self, index: int) -> list[PlanShard]:
        """Return the executor's movable idle shards, lightest last. Cached."""
        shards = self._movable.get(index)
        if shards is None:
            state = self._state
            owned, holds = state.shard_loads[index], state.holdings.holds
            candidates = [
                (-load, key)
                for load, key in zip(owned.loads, owned.keys, strict=True)
                if load <= self._idle_load and key not in holds
            ]
            shards = self._movable[index] = [
                state.holdings.shard(key, -load) for load, key in sorted(candidates)
            ]
        return shards

    def _share(self, index: int) -> float:
        return self._counts[index] / self._state.capacities[index]

    def _may_give(self, index: int) -> bool:
        has_excess = (
            self._state.executors[index].is_source
            and self._counts[index] > self._count_limits[index]
        )
        return has_excess and self._is_below_limit(index) and bool(self._idle(index))

    def _may_take(self, index: int, share: float, shard: PlanShard) -> bool:
        state = self._state
        name = state.executors[index].name
        if not state.allows(shard.key, index) or not self._is_below_limit(index):
            return False
        if not self._ramps.has_room(name, shard.load):
            return False
        is_smaller = (self._counts[index] + 1) / state.capacities[index] < share
        return (
            is_smaller
            and (state.loads[index] + shard.load) / state.capacities[index] <= self._hottest
        )

    def _is_below_limit(self, index: int) -> bool:
        return self._limit is None or self._in_flight[index] < self._limit

    def _move(self, source: int, target: int) -> Move:
        state = self._state
        shard = self._movable[source].pop()
        before = (state.utilisation(source), state.utilisation(target))
        state.shift(source, target, shard.load)
        state.take_room(shard.key, target)
        self._ramps.use(state.executors[target].name, shard.load)
        for index, change in ((source, -1), (target, 1)):
            self._by_share.remove((self._share(index), index))
            self._counts[index] += change
            self._in_flight[index] += 1
            insort(self._by_share, (self._share(index), index))
        return Move(
            key=shard.key,
            source=state.executors[source].name,
            target=state.executors[target].name,
            load=shard.load,
            reason=MoveReason.LEVEL_IDLE,
            gain=0.0,
            source_before=before[0],
            source_after=state.utilisation(source),
            target_before=before[1],
            target_after=state.utilisation(target),
        )
