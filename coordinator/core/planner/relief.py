"""Plans the few moves that give full executors time again. It does not level the fleet.

Here, an executor's capacity is the load at which it is full. A full executor serves its light
shards completely, so the demand that its loads do not show belongs to the heaviest. That shard
stays, because it might fill any executor. The others leave, heaviest first, for the executors with
the most room. If too few of them fit, the second heaviest goes where lighter shards can make room.
A last resort takes only what is left after that.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Generator, Iterable, Mapping
from dataclasses import replace
from functools import partial
from itertools import accumulate
from math import inf
from typing import Final

from coordinator.core.planner.bounds import compute_bound
from coordinator.core.planner.incremental import EXECUTOR_WORK, Incremental, metered
from coordinator.core.planner.model import Holdings, Plan, PlanExecutor, PlanOptions, StopReason
from coordinator.core.planner.move_limits import MoveLimiter
from coordinator.core.planner.steps import Step, make_pair, sparing_connections
from coordinator.core.planner.working_state import MovableShards, WorkingState

TARGET_MAX: Final = 0.9
"""The utilisation up to which other executors are filled."""

LIGHT_RATIO: Final = 0.08
"""An executor keeps its lightest shards, up to this part of its load: they take many moves."""

LIGHTER_RATIO: Final = 0.7
"""Only shards below this part of a heavy one make room for it. Others would not fit either."""


def plan_relief(
    executors: Iterable[PlanExecutor], holdings: Holdings, options: PlanOptions
) -> Incremental[Plan]:
    """Plan moves of about the loads in `options.relief`, as far as other executors have room."""
    state = WorkingState(executors, holdings)
    yield len(state.executors) * EXECUTOR_WORK
    before = state.stats()
    bound = yield from compute_bound(state.shard_loads, state.capacities)
    if not (state.targets and state.unit > 0.0):
        return Plan((), StopReason.NO_EXECUTORS, None, before, before, bound)
    relief = options.relief or {}
    search = _Search(state, options, before.mean)
    stop = yield from metered(state, search.run(relief))
    moves = (replace(m, is_source_full=m.source in relief) for m in search.limiter.moves)
    return Plan(tuple(moves), stop, None, before, state.stats(), bound)


class _Search:
    def __init__(self, state: WorkingState, options: PlanOptions, mean: float) -> None:
        self.limiter = MoveLimiter(state, options.per_executor, options.ramps, state.unit)
        self._state = state
        self._options = options
        self._mean = mean
        self._is_limited = False
        self._limited_targets: set[int] = set()
        self._last_resorts = {
            index for index, one in enumerate(state.executors) if one.name in options.last_resorts
        }

    def run(self, relief: Mapping[str, float]) -> Generator[None, None, StopReason]:
        state = self._state
        for _, source in state.sources[::-1]:
            load = relief.get(state.executors[source].name, 0.0)
            if load > 0.0 and (self._last_resorts or self._targets(source)):
                yield from self._relieve(source, load)
        return StopReason.BUDGET if self._is_limited else StopReason.NOTHING_WORTH_IT

    def _relieve(self, source: int, wanted: float) -> Generator[None]:
        state = self._state
        before, least = state.loads[source], self._lightest_to_move(source)
        yield from self._shed(source, least, wanted)
        if self._is_limited or before - state.loads[source] > wanted / 2:
            return
        left = wanted - (before - state.loads[source])
        step = self._separating_step(source)
        if step is not None and self._admit(step):
            source, least = step.target, self._lightest_to_move(step.target)
            yield from self._shed(source, least, -self._room(source))
            left = -self._room(source)
        if self._last_resorts and not self._is_limited:
            yield from self._shed(source, least, left, to_last_resorts=True)

    def _lightest_to_move(self, source: int) -> float:
        loads, kept = self._state.movable(source).loads, LIGHT_RATIO * self._state.loads[source]
        light_count = bisect_right([*accumulate(loads)], kept)
        return loads[light_count] if light_count < len(loads) else inf

    def _shed(
        self, source: int, least: float, wanted: float, *, to_last_resorts: bool = False
    ) -> Generator[None]:
        """Move about `wanted`, in shards that fit elsewhere and are no lighter than `least`."""
        state = self._state
        while wanted > 0.0:
            targets = self._targets(source, with_last_resorts=to_last_resorts)
            find = partial(self._fitting_step, source, targets, least, wanted)
            step = find(state.movable(source))
            if step is None:
                return
            step = sparing_connections(state, step, find)
            if self._admit(step):
                wanted -= step.shard.load
            elif not self._can_move(source):
                return
            yield

    def _fitting_step(
        self, source: int, targets: list[int], least: float, wanted: float, shards: MovableShards
    ) -> Step | None:
        """Move the lightest shard that sheds `wanted`, or else the heaviest that fits."""
        state = self._state
        count = min(self._count_without_top(source, shards), bisect_left(shards.loads, wanted) + 1)
        for target in targets:
            end = min(count, bisect_right(shards.loads, self._room(target)))
            for index in reversed(range(bisect_left(shards.loads, least), end)):
                state.work += 1
                if state.allows(shards.keys[index], target):
                    return self._step(source, target, shards, index)
        return None

    def _separating_step(self, source: int) -> Step | None:
        """Move the second heaviest shard to an executor that can pass lighter ones on."""
        state, shards = self._state, self._state.movable(source)
        index = self._count_without_top(source, shards) - 1
        if index < 0 or self._mean > TARGET_MAX:
            return None
        load = shards.loads[index]
        if load < LIGHT_RATIO * state.loads[source]:
            return None
        for target in self._targets(source):
            passable = sum(
                other for other in state.movable(target).loads if other < LIGHTER_RATIO * load
            )
            if load <= self._room(target) + passable and state.allows(shards.keys[index], target):
                return self._step(source, target, shards, index)
        return None

    def _count_without_top(self, source: int, shards: MovableShards) -> int:
        """Count these shards, which are sorted by load, except for the executor's heaviest."""
        has_top = shards.loads[-1:] == [self._state.shard_loads[source].top]
        return len(shards.loads) - has_top

    def _room(self, target: int) -> float:
        return TARGET_MAX * self._state.capacities[target] - self._state.loads[target]

    def _targets(self, source: int, *, with_last_resorts: bool = False) -> list[int]:
        skipped = set() if with_last_resorts else self._last_resorts
        count = self._options.cold + len(skipped)
        coldest = self._state.coldest(count, self._state.movable(source).least_memory)
        excluded = {source, *self._limited_targets, *skipped}
        return [index for used, index in coldest if used < TARGET_MAX and index not in excluded]

    def _step(self, source: int, target: int, shards: MovableShards, index: int) -> Step:
        shard = self._state.holdings.shard(shards.keys[index], shards.loads[index])
        gain = make_pair(self._state, source, target).gain(shard.load)
        return Step(source, target, shard, None, gain, gain)

    def _can_move(self, source: int) -> bool:
        return len(self.limiter.moves) < self._options.budget and self.limiter.has_room(source, 1)

    def _admit(self, step: Step) -> bool:
        if self._can_move(step.source):
            if self.limiter.admit(step):
                self._state.move(step.shard.key, step.shard.load, step.source, step.target)
                return True
            self._limited_targets.add(step.target)
        self._is_limited = True
        return False
