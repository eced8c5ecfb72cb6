"""Plans urgent moves: fills underused executors and takes load off hot ones.

Routine balancing (fine tuning) makes a move only if that move alone is worth its cost. An urgent
plan instead moves as many light shards as it takes to bring each executor of `PlanOptions.focus`
close to the ideal utilisation (`ImbalanceBound.level`, "the level" below). Only a least gap makes
it weigh each move as fine tuning does.

A hot executor of the focus gives to the coldest of all, and a cold one takes from the hottest of
all. Two other executors exchange shards only to make room for a heavy shard of a hot one.

No move raises the utilisation of the hottest executor.

An executor at a ceiling counts as closed, or it would look underused for ever.

The focus has only the executors that caused the rebalance. A large fleet nearly always has a new or
hot one, and would otherwise never rest. The level comes from the best possible placement, because
by the mean, a fleet with one huge shard would always look uneven.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Generator, Iterable
from dataclasses import replace
from math import fsum
from typing import Final

from coordinator.core.planner.bounds import compute_bound
from coordinator.core.planner.incremental import EXECUTOR_WORK, Incremental, metered
from coordinator.core.planner.model import (
    Holdings,
    ImbalanceBound,
    Plan,
    PlanExecutor,
    PlanOptions,
    ShardLoads,
    StopReason,
)
from coordinator.core.planner.move_limits import MoveLimiter
from coordinator.core.planner.steps import (
    CostModel,
    Step,
    dominance,
    make_pair,
    preferred_step,
    score_threshold,
    sparing_connections,
    typical_shard,
)
from coordinator.core.planner.working_state import MovableShards, WorkingState

NEGLIGIBLE_RATIO: Final = 0.01
"""Shards below this fraction of the mean shard load stay: they carry under 1 % of the load."""
ROUNDING_RATIO: Final = 1e-9
"""A difference below this fraction of a utilisation is a rounding error."""


def plan_urgent(
    executors: Iterable[PlanExecutor], holdings: Holdings, options: PlanOptions
) -> Incremental[Plan]:
    """Plan the urgent moves that the limits allow now.

    The plan is empty unless an executor is `start_gap` above the lowest achievable peak, or twice
    `start_gap` below the level. The goal is to bring the focus within half of `stop_gap` of
    the level. `StopReason.BUDGET` means that limits prevented further moves.
    """
    state = WorkingState(_participants(list(executors), holdings), holdings)
    yield len(state.executors) * EXECUTOR_WORK
    before = state.stats()
    bound = yield from compute_bound(state.shard_loads, state.capacities)
    is_hot = before.hottest_utilisation > bound.max * (1.0 + options.start_gap)
    is_cold = before.coldest_utilisation < bound.level * (1.0 - 2.0 * options.start_gap)
    levelled = _find_levelled(state, bound, options)
    # The loads of an idle fleet decay until their squares, and so `unit`, round to zero.
    if not ((is_hot or is_cold) and state.sources and state.unit > 0.0):
        return Plan((), StopReason.LEVEL, None, before, before, bound, levelled=levelled)
    pool, threshold = state.executors[0].pool, 0.0
    if least_gap := options.least_gap(pool):
        typical = yield from typical_shard(state)
        threshold = dominance(bound, before) * score_threshold(least_gap, typical)
    search = _Search(state, bound, options, threshold * state.unit)
    stop = yield from metered(state, search.run())
    levelled &= _find_levelled(state, bound, options)
    moves = tuple(search.admission.moves)
    plan = Plan(moves, stop, None, before, state.stats(), bound, levelled=levelled)
    if not least_gap:
        return plan
    return replace(plan, thresholds={pool: threshold}, least_gaps={pool: least_gap})


def _find_levelled(
    state: WorkingState, bound: ImbalanceBound, options: PlanOptions
) -> frozenset[str]:
    """Return those of the focus that are at the level. A move in flight may yet be withdrawn."""
    tolerance = options.stop_gap / 2.0
    levelled = set()
    for index, executor in enumerate(state.executors):
        if options.is_for(executor.name) and not executor.in_flight:
            highest = max(bound.level, _floor(state, bound, index)) * (1.0 + tolerance)
            if bound.level * (1.0 - tolerance) <= state.utilisation(index) <= highest:
                levelled.add(executor.name)
    return frozenset(levelled)


def _floor(state: WorkingState, bound: ImbalanceBound, index: int) -> float:
    """An executor with a dominant shard cannot get below that shard's load."""
    return min(state.shard_loads[index].top / state.capacities[index], bound.max)


def unmoved_load(executors: Iterable[PlanExecutor], holdings: Holdings) -> float:
    """Return the load up to which no urgent plan moves a shard for its load."""
    return _unmoved_load(WorkingState(_participants(list(executors), holdings), holdings))


def _unmoved_load(state: WorkingState) -> float:
    shards = sum(len(owned.keys) for owned in state.shard_loads)
    return NEGLIGIBLE_RATIO * state.total / max(1, shards)


def _participants(executors: list[PlanExecutor], holdings: Holdings) -> list[PlanExecutor]:
    """Return the open executors, and closed ones above the open executors' mean utilisation.

    Other closed executors are left out because their spare capacity cannot be used. An executor
    without room for an average shard counts as closed.
    """
    if holdings.limits is not None:
        usages = [holdings.limits.usage[executor.name] for executor in executors]
        average = sum(usage.memory for usage in usages) / max(1, sum(u.shards for u in usages))
        executors = [
            executor if usage.largest_fit >= average else replace(executor, is_open=False)
            for executor, usage in zip(executors, usages, strict=True)
        ]
    loads = {
        executor.name: holdings.by_executor.get(executor.name, ShardLoads()).total
        for executor in executors
    }
    capacity = fsum(executor.capacity for executor in executors if executor.is_open)
    load = fsum(loads[executor.name] for executor in executors if executor.is_open)
    return [s for s in executors if s.is_open or loads[s.name] * capacity > load * s.capacity]


class _Search:
    """Moves shards from the hottest executors to the coldest ones that can accept a handoff."""

    def __init__(
        self, state: WorkingState, bound: ImbalanceBound, options: PlanOptions, score_min: float
    ) -> None:
        state.min_load = _unmoved_load(state)
        self.admission = MoveLimiter(state, options.per_executor, options.ramps, state.unit)
        self._state = state
        self._bound = bound
        self._options = options
        self._score_min = score_min
        self._tolerance = options.stop_gap / 2.0
        self._costs = CostModel(state.load_mean, options.load_cost, options.cold)
        self._is_limited = False
        self._focus_targets = [entry for entry in state.targets if self._is_for(entry[1])]
        state.rankings.append(self._focus_targets)

    def run(self) -> Generator[None, None, StopReason]:
        """Admit steps until none is left. Pauses after each source that it tries."""
        # Clearing steps gain nothing by themselves, so none reaches a least gap.
        clearing = [] if self._score_min else self._clearing_steps()
        if clearing:
            # Nothing else moves in this plan: it would refill the executor that is being cleared.
            allows = self._state.allows
            for clearing_step in (step for step in clearing if allows(step.shard.key, step.target)):
                self._admit(clearing_step)
            return StopReason.BUDGET
        waiting = list(self._state.sources)
        self._state.rankings.append(waiting)
        while waiting and not (self._is_limited and self._moves_left <= 0):
            step = self._next_step(waiting[-1][1])
            if step is None or not (self._admit(step) or self._admit_smaller(step.source)):
                waiting.pop()
            yield
        return StopReason.BUDGET if self._is_limited else StopReason.LEVEL

    @property
    def _moves_left(self) -> int:
        return self._options.budget - len(self.admission.moves)

    def _is_for(self, index: int) -> bool:
        return self._options.is_for(self._state.executors[index].name)

    def _admit(self, step: Step) -> bool:
        if step.moves > self._moves_left or not self.admission.admit(step):
            self._is_limited = True
            return False
        self._state.move(step.shard.key, step.shard.load, step.source, step.target)
        if step.back is not None:
            self._state.move(step.back.key, step.back.load, step.target, step.source)
        return True

    def _admit_smaller(self, source: int) -> bool:
        """If a limit blocks the best step, try a move that takes neither side past the level."""
        state, level = self._state, self._bound.level
        if not self.admission.has_room(source, 1):
            return False
        state.work += len(state.candidates)
        target = next(
            (index for _, index in state.candidates if self.admission.has_room(index, 1)), source
        )
        if state.utilisation(target) >= level * (1.0 - self._tolerance):
            return False
        limit = min(-self._headroom(source, level), self._headroom(target, level))

        def find(shards: MovableShards) -> Step | None:
            index = bisect_right(shards.loads, limit) - 1
            step = None if index < 0 else self._build_move(source, target, shards, index)
            return step if step and step.score >= self._score_min else None

        step = find(state.movable(source))
        return step is not None and self._admit(sparing_connections(state, step, find))

    def _next_step(self, source: int) -> Step | None:
        """The best step from `source`, if it is too hot or another executor is too cold."""
        self._state.candidates = self._targets_of(source)
        if not self._state.candidates:
            return None
        may_swap = self._options.per_executor != 1
        for allow_swaps in (False, True) if may_swap else (False,):
            step = preferred_step(
                self._state, source, self._costs, self._is_progress, allow_swaps=allow_swaps
            )
            if step is not None:
                return step
        return None

    def _targets_of(self, source: int) -> list[tuple[float, int]]:
        """The executors to which the source may give load now, coldest first."""
        state, level = self._state, self._bound.level
        utilisation = state.utilisation(source)
        if self._options.is_quiet(state.executors[source].name, utilisation):
            return []
        floor = _floor(state, self._bound, source)
        is_hot = utilisation > max(level, floor) * (1.0 + self._tolerance)
        if is_hot and self._is_for(source):
            return state.targets
        if is_hot or utilisation > level > floor:
            cold_count = bisect_left(self._focus_targets, (level * (1.0 - self._tolerance),))
            return self._focus_targets[:cold_count]
        return []

    def _is_progress(self, step: Step) -> bool:
        """Whether the step gains enough for the load that it moves.

        Noise in the loads would reverse a step that moves much and gains little.
        """
        state = self._state
        capacity = state.capacities[step.source]
        target_after = (state.loads[step.target] + step.transfer) / state.capacities[step.target]
        decrease = min(step.transfer / capacity, state.utilisation(step.source) - target_after)
        if step.score < self._score_min or decrease <= ROUNDING_RATIO * state.utilisation(
            step.source
        ):
            return False
        return decrease >= min(
            step.shard.load / capacity / 2.0, self._tolerance * self._bound.level
        )

    def _clearing_steps(self) -> list[Step]:
        """Make room on a cold executor when no shard of the hottest in the focus fits anywhere.

        A later plan then finds the heavy shard's move as an ordinary step.
        """
        state, margin = self._state, self._tolerance * self._bound.level
        sources = [entry for entry in state.sources if self._is_for(entry[1])]
        if not sources:
            return []
        hottest, source = sources[-1]
        noise = ROUNDING_RATIO * hottest  # the level is no more than this if all shards dominate
        if not noise < 3.0 * margin < hottest - self._bound.max or not self._targets_of(source):
            return []
        index = bisect_right(state.movable(source).loads, margin * state.capacities[source])
        if index == len(state.movable(source).loads) or self._next_step(source):
            return []
        cold = [other for _, other in state.targets[: self._options.cold] if other != source]
        for target in cold:
            headroom = {other: self._headroom(other, hottest - margin) for other in cold}
            step = self._build_move(source, target, state.movable(source), index)
            if step and (steps := self._shed(step, headroom)):
                return steps
        return []

    def _shed(self, heavy: Step, headroom: dict[int, float]) -> list[Step]:
        """Moves of lighter shards that make room for `heavy`; none if they do not fit."""
        state, target, load = self._state, heavy.target, heavy.shard.load
        # A legal step must fit the gap at the smaller capacity. With less room than that, no plan
        # would move `heavy`, and the lighter shards would come back.
        scale = max(1.0, state.capacities[target] / state.capacities[heavy.source])
        missing = load * scale - headroom.pop(target)
        steps: list[Step] = []
        loads = state.movable(target).loads if state.executors[target].is_source else []
        for index in reversed(range(len(loads))):
            if missing <= 0.0 or not headroom:
                break
            other = max(headroom, key=headroom.__getitem__)
            if loads[index] < min(load, headroom[other]) and (
                step := self._build_move(target, other, state.movable(target), index)
            ):
                steps.append(step)
                headroom[other] -= loads[index]
                missing -= loads[index]
        return steps if missing <= 0.0 else []

    def _headroom(self, index: int, utilisation: float) -> float:
        return utilisation * self._state.capacities[index] - self._state.loads[index]

    def _build_move(
        self, source: int, target: int, movable: MovableShards, index: int
    ) -> Step | None:
        """Build the move of the source's shard at `index` of `movable`, if it is allowed."""
        state = self._state
        shard = state.holdings.shard(movable.keys[index], movable.loads[index])
        if not state.allows(shard.key, target):
            return None
        gain = make_pair(state, source, target).gain(shard.load)
        return Step(source, target, shard, None, gain, self._costs.score(gain, 1, shard.load))
