"""The greedy search for routine balancing moves, from the most to the least utilised executors.

A source without a worthwhile step is marked exhausted and skipped. Before the search gives up it
retries those sources, because the coldest targets may have changed.
"""

from collections.abc import Callable, Generator

from coordinator.core.planner.model import (
    BlockedExecutor,
    BlockedReason,
    Holdings,
    PlanExecutor,
    ShardHold,
    StopReason,
)
from coordinator.core.planner.steps import CostModel, Step, best_step, preferred_step
from coordinator.core.planner.working_state import WorkingState

Search = Generator[None, None, Step | StopReason]
"""A search for one step. It yields after each executor that it tries."""


class GreedySearch:
    """Finds moves and swaps that reduce imbalance, and applies them to a `WorkingState`."""

    def __init__(self, state: WorkingState, costs: CostModel, quiet_mark: float | None) -> None:
        self.state = state
        self.costs = costs
        self._quiet_mark = quiet_mark
        self._exhausted: set[int] = set()
        self._candidates = list(state.sources)  # sources not yet exhausted, coldest first
        state.rankings.append(self._candidates)
        self._is_outdated = False  # a source was exhausted before the latest step
        # A move gains at most difference^2 / (1/c1 + 1/c2), which peaks when both executors have
        # the largest capacity.
        self._gain_factor = max(state.capacities) / 2.0

    def max_gain(self) -> float:
        """Return an upper bound on the gain of any step."""
        return self.state.difference**2 * self._gain_factor

    def next_step(self, threshold: float, *, allow_swaps: bool) -> Search:
        """Find a step that scores above `threshold`, or the reason why there is none."""
        result = yield from self._scan(threshold, allow_swaps=allow_swaps)
        if isinstance(result, StopReason) and self._is_outdated:
            self.reconsider()
            result = yield from self._scan(threshold, allow_swaps=allow_swaps)
        return result

    def apply(self, step: Step) -> None:
        """Apply the step. Its shards do not move again in this plan."""
        state = self.state
        state.move(step.shard.key, step.shard.load, step.source, step.target)
        if step.back is not None:
            state.move(step.back.key, step.back.load, step.target, step.source)
        state.shift(step.source, step.target, step.transfer)
        # Neither executor is exhausted: exhausted sources are hotter than all others.
        self._is_outdated = bool(self._exhausted)

    def reconsider(self) -> None:
        """Make every source a candidate again, after a change of threshold or swap setting."""
        self._exhausted.clear()
        self._candidates[:] = self.state.sources
        self._is_outdated = False

    def _scan(self, threshold: float, *, allow_swaps: bool) -> Search:
        state = self.state
        coldest = state.targets[0][0]
        while self._candidates:
            utilisation, source = self._candidates[-1]
            if self._quiet_mark is not None and utilisation <= self._quiet_mark:
                return StopReason.NOTHING_WORTH_IT if self._exhausted else StopReason.QUIET
            if max(0.0, utilisation - coldest) ** 2 * self._gain_factor <= threshold:
                break
            step = preferred_step(
                state, source, self.costs, lambda s: s.score > threshold, allow_swaps=allow_swaps
            )
            yield
            if step is not None:
                return step
            self._exhausted.add(source)
            self._candidates.pop()
        return StopReason.NOTHING_WORTH_IT if self._exhausted else StopReason.LEVEL


_REASONS = {
    # Temporary holds come first, so they are reported in preference to pins.
    ShardHold.COOLDOWN: BlockedReason.COOLDOWN,
    ShardHold.UNMEASURED: BlockedReason.STALE_DATA,
    ShardHold.IN_FLIGHT: BlockedReason.IN_FLIGHT,
    ShardHold.FAILED_STOP: BlockedReason.FAILED_STOP,
    ShardHold.FAILING: BlockedReason.FAILING,
    ShardHold.BUSY: BlockedReason.BUSY,
    ShardHold.PINNED: BlockedReason.PINNED,
}


def explain_blocked(
    descent: GreedySearch, threshold: float, budget_reason: BlockedReason
) -> Generator[None, None, BlockedExecutor]:
    """Find the restriction that keeps the hottest source from shedding load.

    Ignores one restriction at a time until a step appears, and yields after each attempt.
    """
    state = descent.state
    executor = state.hottest_source()
    if _find_step(descent, state, threshold):
        return BlockedExecutor(executor, budget_reason)
    for hold, reason in _REASONS.items():
        yield
        if _find_step(descent, state.with_rules(_free_or(hold)), threshold):
            return BlockedExecutor(executor, reason)
    yield
    # Both shards of a swap may be held for different reasons. Report the source's.
    if step := _find_step(descent, state.with_rules(_any_hold), threshold):
        return BlockedExecutor(executor, _REASONS[step.shard.hold or ShardHold.PINNED])
    yield
    if _find_step(descent, state.with_rules(_any_hold, has_bans=False), threshold):
        return BlockedExecutor(executor, BlockedReason.NO_TARGET)
    unlimited = state.with_rules(_any_hold)
    unlimited.room = None
    if state.room is not None and _find_step(descent, unlimited, threshold):
        return BlockedExecutor(executor, BlockedReason.CEILING)
    if _would_use_new_executor(descent, threshold):
        return BlockedExecutor(executor, BlockedReason.CAPACITY)
    return BlockedExecutor(executor, BlockedReason.FLOOR)


def _would_use_new_executor(descent: GreedySearch, threshold: float) -> bool:
    """Whether the hottest source would give a shard to an empty executor of median capacity."""
    state = descent.state
    source = state.sources[-1][1]
    name = state.executors[source].name
    capacity = sorted(state.capacities)[len(state.capacities) // 2]
    pair = WorkingState(
        [state.executors[source], PlanExecutor(f"{name}+", capacity)],
        Holdings({name: state.shard_loads[source]}),
    )
    return _find_step(descent, pair, threshold) is not None


def _any_hold(_: ShardHold | None) -> bool:
    return True


def _free_or(ignored: ShardHold) -> Callable[[ShardHold | None], bool]:
    return lambda hold: hold in (None, ignored)


def _find_step(descent: GreedySearch, state: WorkingState, threshold: float) -> Step | None:
    source = state.sources[-1][1]
    step = best_step(state, source, state.movable(source), descent.costs, allow_swaps=True)
    descent.state.work = max(descent.state.work, state.work)
    return step if step is not None and step.score > threshold else None
