"""Limits on moves: handoffs per executor, ramp-up of new executors, and the move budget."""

from collections.abc import Mapping
from dataclasses import dataclass
from math import ceil, floor

from coordinator.core.planner.model import BlockedReason, Move, MoveReason, RampAllowance
from coordinator.core.planner.steps import Step, make_pair
from coordinator.core.planner.working_state import WorkingState


class RampUse:
    """Counts the shards and load that a plan gives to new executors, which fill gradually."""

    def __init__(self, ramps: Mapping[str, RampAllowance]) -> None:
        self._ramps = ramps
        self._sent = dict.fromkeys(ramps, (0.0, 0))

    def has_room(self, executor: str, load: float) -> bool:
        """Whether the executor may receive another shard with this load."""
        ramp = self._ramps.get(executor)
        if ramp is None:
            return True
        sent_load, sent_count = self._sent[executor]
        if sent_count < ramp.at_least:
            return True
        if ramp.count is not None and sent_count >= ramp.count:
            return False
        return ramp.load is None or sent_load + load <= ramp.load

    def is_used_up(self, executor: str) -> bool:
        """Whether the executor may receive no more shards, however light."""
        ramp = self._ramps.get(executor)
        if ramp is None:
            return False
        sent_load, sent_count = self._sent[executor]
        if sent_count < ramp.at_least:
            return False
        is_at_count = ramp.count is not None and sent_count >= ramp.count
        return is_at_count or (ramp.load is not None and sent_load > ramp.load)

    def use(self, executor: str, load: float) -> None:
        """Record that the executor receives a shard with this load."""
        if executor in self._sent:
            sent_load, sent_count = self._sent[executor]
            self._sent[executor] = (sent_load + load, sent_count + 1)


class MoveLimiter:
    """Adds the search's moves and swaps to the plan, unless they would exceed a limit.

    Fine tuning does not plan around a handoff limit: it would send shards to second-best targets
    and move them again later. Its search assumes that every step happens, so each step is checked
    again against `actual`, which reflects only the admitted moves.
    """

    def __init__(
        self,
        actual: WorkingState,
        per_executor: int | None,
        ramps: Mapping[str, RampAllowance],
        unit: float,
    ) -> None:
        """Gains are reported in multiples of `unit`."""
        self.actual = actual
        self.moves: list[Move] = []
        self.held_back: list[Move] = []
        self.obstacles: dict[str, BlockedReason] = {}
        """By source, what held back its first move."""
        self._per_executor = per_executor
        self._unit = unit
        self._in_flight = [executor.in_flight for executor in actual.executors]
        self._ramps = RampUse(ramps)

    def offer(self, step: Step) -> None:
        """Admit the step if it still helps and the limits allow it; otherwise hold it back."""
        still_helps = make_pair(self.actual, step.source, step.target).is_legal(step.transfer)
        if still_helps and self.admit(step):
            return
        moves = self._as_moves(step)
        self.held_back += moves
        # A step that no longer helps waits for those that were held back before it.
        earlier = next(iter(self.obstacles.values()), BlockedReason.BUDGET)
        for move in moves:
            self.obstacles.setdefault(move.source, self._find_limit(step, moves) or earlier)

    def admit(self, step: Step) -> bool:
        """Apply the step if the limits allow it, and return whether they did."""
        ends, moves = (step.source, step.target), self._as_moves(step)
        if self._find_limit(step, moves):
            return False
        for index in ends:
            self._in_flight[index] += step.moves
        for move in moves:
            self._ramps.use(move.target, move.load)
        self.actual.shift(*ends, step.transfer)
        self.moves += moves
        return True

    def has_room(self, index: int, moves: int) -> bool:
        """Whether the executor may take part in this many more handoffs."""
        limit = self._per_executor
        return limit is None or self._in_flight[index] + moves <= limit

    def _find_limit(self, step: Step, moves: list[Move]) -> BlockedReason | None:
        if not all(self.has_room(index, step.moves) for index in (step.source, step.target)):
            return BlockedReason.BUDGET
        if not all(self._ramps.has_room(move.target, move.load) for move in moves):
            return BlockedReason.RAMP_UP
        return None

    def _as_moves(self, step: Step) -> list[Move]:
        """Convert the step to one move, or two for a swap, using the actual loads."""
        pair = make_pair(self.actual, step.source, step.target)
        source, target = (self.actual.executors[index].name for index in (step.source, step.target))
        source_before = self.actual.utilisation(step.source)
        target_before = self.actual.utilisation(step.target)
        source_after = source_before - step.transfer / self.actual.capacities[step.source]
        target_after = target_before + step.transfer / self.actual.capacities[step.target]
        forward = Move(
            key=step.shard.key,
            source=source,
            target=target,
            load=step.shard.load,
            reason=MoveReason.RELIEVE if step.back is None else MoveReason.SWAP,
            gain=pair.gain(step.transfer) / self._unit,
            source_before=source_before,
            source_after=source_after,
            target_before=target_before,
            target_after=target_after,
            swap_with=None if step.back is None else step.back.key,
        )
        if step.back is None:
            return [forward]
        back = Move(
            key=step.back.key,
            source=target,
            target=source,
            load=step.back.load,
            reason=MoveReason.SWAP,
            gain=0.0,
            source_before=target_before,
            source_after=target_after,
            target_before=source_before,
            target_after=source_after,
            swap_with=step.shard.key,
        )
        return [forward, back]


@dataclass(slots=True)
class MoveBudget:
    """A token bucket that allows `ratio` of the shards to move per window.

    `now` is monotonic time in seconds. The budget is not replicated.
    """

    ratio: float
    window_s: float
    now: float
    spent: float = 0.0

    def allowance(self, shards: int) -> int:
        """Return the moves allowed per window: 0 if disabled, else at least 2, for a swap."""
        if self.ratio <= 0.0 or shards <= 0:
            return 0
        # The tolerance absorbs float error: 0.07 * 100 is slightly above 7.
        return max(2, ceil(self.ratio * shards - 1e-9))

    def available(self, shards: int, now: float) -> int:
        """Return the number of moves allowed now."""
        self._refill(shards, now)
        return max(0, floor(self.allowance(shards) - self.spent + 1e-9))

    def take(self, moves: int, shards: int, now: float) -> int:
        """Spend up to `moves` and return the number spent."""
        taken = max(0, min(moves, self.available(shards, now)))
        self.spent += taken
        return taken

    def give_back(self, moves: int) -> None:
        """Refund moves that were not made."""
        self.spent = max(0.0, self.spent - moves)

    def _refill(self, shards: int, now: float) -> None:
        if now > self.now:
            refilled = self.allowance(shards) * (now - self.now) / self.window_s
            self.spent = max(0.0, self.spent - refilled)
            self.now = now
