"""Pauses balancing while the stops that it causes fail, because each may lose a shard's state.

A program that saves in its stop code learns only there that its database is down. Nothing reports
the repair either, so after a pause only a move can test it. Balancing then moves one shard at a
time, until a few in a row have stopped cleanly. One would not do: it may have had nothing to save.

Only the stops of these moves count. A tenant whose save always fails could otherwise renew the
pause whenever it ends. Its shard is not chosen again for a while, so the next move tests another.
"""

from collections.abc import Collection, Iterable
from math import inf
from typing import Final

from coordinator.core.health.exclusions import Delays
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import HandoffStart
from coordinator.core.state.namespace import NamespaceState

PAUSES: Final = Delays(first_s=5.0, max_s=300.0, memory_s=600.0)
"""Short at first, because most failures are a single tenant's."""

CLEAN_STOPS: Final = 3
"""So many clean stops in a row end the trial."""

HOLD_S: Final = 900.0
"""For so long, a shard whose stop has failed is not chosen again."""

_VOLUNTARY: Final = (Cause.BALANCE, Cause.RESTART)


class FailedMoves:
    """The outcomes of one namespace's voluntary moves. A new leader starts without a pause."""

    def __init__(self) -> None:
        self._open: dict[str, HandoffStart] = {}
        """The moves by key, until they have ended or their stops have failed."""
        self._trials: set[str] = set()
        """Those of them that began after the last failure, to test whether stops work again."""
        self._clean_stops_left = 0
        self._pause_s = 0.0
        self._paused_until = -inf
        self._held_until: dict[str, float] = {}

    def is_paused(self, now: float) -> bool:
        """Whether no voluntary move may begin."""
        return now < self._paused_until

    def allowed(self, moves: int) -> int:
        """How many of so many moves may begin after the pause."""
        return min(moves, 0 if self._open else 1) if self._clean_stops_left else moves

    @property
    def held(self) -> Collection[str]:
        """The shards that stay because their stop has failed."""
        return self._held_until.keys()

    def record_moves(self, moves: Iterable[HandoffStart]) -> None:
        """Follow the voluntary ones of these moves, which have just begun."""
        voluntary = {move.key: move for move in moves if move.cause in _VOLUNTARY}
        self._open |= voluntary
        if self._clean_stops_left:
            self._trials.update(voluntary)

    def record_failure(self, key: str, epoch: int, now: float) -> None:
        """Begin the next pause, if a voluntary move caused this stop."""
        if key not in self._open or self._open[key].epoch != epoch:
            return
        del self._open[key]
        self._held_until[key] = now + HOLD_S
        # Moves that began together are one attempt, however far apart their stops time out.
        if key in self._trials or not self._clean_stops_left:
            self._pause_s = PAUSES.after(self._pause_s)
        self._paused_until = now + self._pause_s
        self._clean_stops_left = CLEAN_STOPS
        self._trials.clear()

    def review(self, namespace: NamespaceState, now: float) -> None:
        """Count the moves that have ended. An executor reports a failed stop before its release."""
        for key in self._open.keys() - namespace.in_flight:
            target = self._open.pop(key).target
            if key in self._trials and key in namespace.owned(target):  # or else it was withdrawn
                self._clean_stops_left -= 1
            self._trials.discard(key)
        if self._clean_stops_left <= 0 or now >= self._paused_until + PAUSES.memory_s:
            self._clean_stops_left, self._pause_s = 0, 0.0
            self._trials.clear()
        self._held_until = {key: until for key, until in self._held_until.items() if until > now}
