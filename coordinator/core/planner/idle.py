"""Evens out the number of shards per executor, by moving idle shards.

Idle shards are not moved for their load, so thousands could collect on a few executors. A shard
with an open connection is never idle, but a task with a running block can be. No move raises an
executor above the hottest one, unless it runs tasks and stays quiet.
"""

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Sequence
from heapq import nlargest
from math import fsum

from coordinator.core.planner.incremental import EXECUTOR_WORK, Incremental
from coordinator.core.planner.model import (
    Holdings,
    Move,
    MoveReason,
    Plan,
    PlanExecutor,
    PlanOptions,
    PlanShard,
    ShardLoads,
    UnusedShards,
    by_pool,
)
from coordinator.core.planner.move_limits import RampUse
from coordinator.core.planner.placement import IDLE_RATIO
from coordinator.core.planner.steps import score_threshold, typical_shard
from coordinator.core.planner.urgent import unmoved_load
from coordinator.core.planner.working_state import WorkingState

# At rest, an executor sheds idle shards above 1.25 times the mean count plus one. The slack absorbs
# rounding, and shards that come and go.
_SLACK_RATIO, _SLACK_COUNT = 1.25, 1.0


def plan_idle_moves(
    executors: Sequence[PlanExecutor], holdings: Holdings, options: PlanOptions
) -> Incremental[tuple[Move, ...]]:
    """Plan moves that even out the open executors' shards per unit of capacity.

    A shard is idle only if no plan would move it for its load; otherwise the two could move it back
    and forth forever. An urgent plan leaves no slack, once an executor is `count_gap` below its
    share. It also moves the currently unused shards of quiet executors, whatever their mean load,
    and any shard of those in `options.spreading`. Each of its moves takes a shard off an executor
    of the focus that has too many, or gives one to such an executor that has too few.
    """
    state = WorkingState(executors, holdings)
    yield len(state.executors) * EXECUTOR_WORK
    if not state.open_count:
        return ()
    typical = (yield from typical_shard(state)) if state.total > 0.0 else 0.0
    threshold = score_threshold(options.stop_gap, typical) * state.unit
    idle_load = min(state.load_mean * IDLE_RATIO, state.negligible_load(threshold))
    if options.is_urgent:
        idle_load = min(idle_load, unmoved_load(executors, holdings))
    leveller = _IdleLeveller(state, idle_load, options)
    moves: list[Move] = []
    while len(moves) < options.budget and (move := (yield from leveller.next_move())):
        moves.append(move)
        yield len(state.executors)
    return tuple(moves)


def find_evening_pools(
    executors: Sequence[PlanExecutor], holdings: Holdings, options: PlanOptions, plan: Plan
) -> frozenset[str]:
    """Return the `evening_pools` for the urgent plan that follows this one.

    One plan makes only a few moves. If each had to find an executor `count_gap` short, an added
    executor would stay that far below its share.
    """
    targets = {move.target for move in plan.moves if move.reason is MoveReason.LEVEL_IDLE}
    return options.evening_pools.union(
        name
        for name, pool in by_pool(executors).items()
        if any(one.name in targets for one in pool) and _needs_even_counts(pool, holdings, options)
    )


def _needs_even_counts(
    pool: Sequence[PlanExecutor], holdings: Holdings, options: PlanOptions
) -> bool:
    """Whether an urgent plan evens out the counts fully. The pool must have an open executor."""
    if pool[0].pool in options.evening_pools:
        return True
    counts = _counts_and_shares(pool, holdings, options).values()
    return any(count < share * (1.0 - options.count_gap) for count, share in counts)


def find_uneven_counts(
    executors: Sequence[PlanExecutor], holdings: Holdings, options: PlanOptions
) -> set[str]:
    """Return the executors of the focus for which an urgent plan would still move idle shards."""
    uneven = set()
    for pool in by_pool(one for one in executors if _is_counted(one)).values():
        gap = 0.0 if pool[0].pool in options.evening_pools else options.count_gap
        for name, (count, share) in _counts_and_shares(pool, holdings, options).items():
            if not share * (1.0 - gap) <= count <= share * _SLACK_RATIO + _SLACK_COUNT:
                uneven.add(name)
    return uneven


def _is_counted(executor: PlanExecutor) -> bool:
    """One that lacks memory takes no shards, but must still give some to an empty one."""
    return executor.is_open or executor.lacks_memory


def _counts_and_shares(
    pool: Sequence[PlanExecutor], holdings: Holdings, options: PlanOptions
) -> dict[str, tuple[int, float]]:
    """For each open executor of the focus, how many shards it has and how many it should have."""
    sizes = {one.name: one.capacity for one in pool if _is_counted(one)}
    counts = {name: len(holdings.by_executor.get(name, ShardLoads()).keys) for name in sizes}
    mean = sum(counts.values()) / fsum(sizes.values())
    return {name: (counts[name], mean * sizes[name]) for name in sizes if options.is_for(name)}


class _IdleLeveller:
    """Chooses the next move of an idle shard among the executors that can receive shards."""

    def __init__(self, state: WorkingState, idle_load: float, options: PlanOptions) -> None:
        self._state = state
        self._options = options
        self._limit = options.per_executor
        self._ramps = RampUse(options.ramps)
        self._counts = [len(owned.keys) for owned in state.shard_loads]
        self._idle_load = idle_load
        self._in_flight = [executor.in_flight for executor in state.executors]
        self._movable: dict[int, list[list[PlanShard]]] = {}
        open_indexes = [index for index, one in enumerate(state.executors) if _is_counted(one)]
        capacity = sum(state.capacities[index] for index in open_indexes)
        mean = sum(self._counts[index] for index in open_indexes) / capacity
        self._by_share = sorted((self._share(index), index) for index in open_indexes)
        self._mean = mean
        self._focus = {i for i in open_indexes if options.is_for(state.executors[i].name)}
        self._least_share = 1.0 / max(state.capacities)  # that one shard adds to a target
        is_filling = options.is_urgent and _needs_even_counts(
            state.executors, state.holdings, options
        )
        ratio, slack = (1.0, 0.0) if is_filling else (_SLACK_RATIO, _SLACK_COUNT)
        self._count_limits = [mean * capacity * ratio + slack for capacity in state.capacities]
        self._hottest = max(state.utilisation(index) for index in open_indexes)
        """The highest utilisation. It is computed once: idle moves never raise it and barely lower
        it."""

    def next_move(self) -> Incremental[Move | None]:
        """Move the lightest idle shard from the executor with the most to that with the fewest."""
        below_mean = self._by_share[: bisect_left(self._by_share, (self._mean,))]
        short = [entry for entry in below_mean if entry[1] in self._focus]
        for share, source in sorted(self._by_share, key=lambda entry: (-entry[0], entry[1])):
            targets = self._by_share if source in self._focus else short
            if not targets or not self._may_give(source):
                continue
            if source not in self._movable:
                self._movable[source] = self._list_idle(source)
                yield len(self._state.shard_loads[source].keys)
            groups = [group for group in self._movable[source] if group]
            has_unbanned = any(not group[-1].banned for group in groups)
            emptier = bisect_left(targets, (share - self._least_share,))
            for group in sorted(groups, key=lambda group: group[-1].load):
                for _, target in targets[:emptier]:
                    if self._may_take(target, share, group[-1]):
                        return self._move(source, target, group.pop())
                group.clear()  # the targets only gain shards
                yield emptier
            if has_unbanned:  # no other source would find one of these targets either
                if source in self._focus:
                    return None
                short = []
        return None

    def _list_idle(self, index: int) -> list[list[PlanShard]]:
        """Return as many idle shards as may move, grouped by their bans, with the best one last."""
        state, options = self._state, self._options
        owned, holdings = state.shard_loads[index], state.holdings
        name, spare = state.executors[index].name, set()
        if options.is_urgent and options.is_quiet(name, state.utilisation(index)):
            unused = holdings.unused.get(name, UnusedShards())
            spare = set(owned.keys) if name in options.spreading else unused.as_set()
        # What an executor with tasks reports as connections are blocks, for which a move waits.
        connected = frozenset() if name in options.spreading else holdings.connected
        by_bans: dict[frozenset[str] | None, list[tuple[bool, float, str]]] = defaultdict(list)
        for load, key in zip(owned.loads, owned.keys, strict=True):
            is_idle = load <= self._idle_load or key in spare
            if is_idle and key not in holdings.holds and key not in connected:
                by_bans[holdings.bans.get(key)].append((key not in holdings.connected, -load, key))
        groups = sorted(nlargest(options.budget, group) for group in by_bans.values())
        return [[holdings.shard(key, -load) for _, load, key in reversed(best)] for best in groups]

    def _share(self, index: int) -> float:
        return self._counts[index] / self._state.capacities[index]

    def _may_give(self, index: int) -> bool:
        has_excess = (
            self._state.executors[index].is_source
            and self._counts[index] > self._count_limits[index]
        )
        return has_excess and self._is_below_limit(index)

    def _may_take(self, index: int, share: float, shard: PlanShard) -> bool:
        state = self._state
        name = state.executors[index].name
        if not state.allows(shard.key, index) or not self._is_below_limit(index):
            return False
        if state.executors[index].lacks_memory or not self._ramps.has_room(name, shard.load):
            return False
        is_smaller = (self._counts[index] + 1) / state.capacities[index] < share
        after = (state.loads[index] + shard.load) / state.capacities[index]
        is_quiet = self._options.is_quiet(name, after)
        if is_quiet and name in self._options.spreading:
            return is_smaller  # the starts alone may make it the hottest for a while
        stays = is_quiet or shard.load <= self._idle_load
        return is_smaller and stays and after <= self._hottest

    def _is_below_limit(self, index: int) -> bool:
        return self._limit is None or self._in_flight[index] < self._limit

    def _move(self, source: int, target: int, shard: PlanShard) -> Move:
        state = self._state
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
