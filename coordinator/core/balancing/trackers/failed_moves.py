"""Pauses balancing and early ends while their stops fail, because each may lose a shard's state.

A program that saves in its stop code learns only there that its database is down. Nothing reports
the repair either, so after a pause only a move can test it. Balancing then moves one shard at a
time, until a few in a row have stopped cleanly. One would not do: it may have had nothing to save.

Only the stops of these moves count. A tenant whose save always fails could otherwise renew the
pause whenever it ends. Its shard is not chosen again for a while, so the next move tests another.

A shard that ends early, to make room for another, counts like such a move. The first failure cannot
be foreseen, and a burst of new keys would stop as many shards before it. A small fixed limit would
starve a fleet whose stops are slow. So early ends begin one at a time, and each clean stop allows
one more at once, but never more than the shards that wait.

New keys wait during a pause, and may be refused. If a small share of all saves fails, no pause
repairs that, and each would soon follow the last. After a first failure, clean stops therefore
*outweigh* a few failed early ends.

The pause covers the namespace, because each further executor would lose shards of its own before it
showed the same outage. An executor may have a hundred stops queued, which would all fail before the
leader could react. So after a failed stop it reports its queued balancing moves as `waiting`, and
the leader withdraws them.
"""

from collections.abc import Collection, Iterable, Mapping
from math import inf
from typing import Final

from coordinator.core.failures.health.exclusions import Delays
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import Claim, HandoffStart
from coordinator.core.state.namespace import NamespaceState

PAUSES: Final = Delays(first_s=5.0, max_s=300.0, memory_s=600.0)
"""Short at first, because most failures are a single tenant's."""

CLEAN_STOPS: Final = 3
"""So many clean stops in a row end the trial, and as many outweigh one failed early end."""

OUTWEIGHED_MAX: Final = 3
"""More failed early ends in a row suggest an outage, however many clean stops came before."""

HOLD_S: Final = 900.0
"""For so long, a shard whose stop has failed is not chosen again."""

SLOW_ENDS_MAX: Final = 2
"""So many slow stops do not count against the limit on early ends. More suggest an outage."""

_VOLUNTARY: Final = (Cause.BALANCE, Cause.RESTART)


class FailedMoves:
    """The outcomes of one namespace's voluntary moves. A new leader starts without a pause."""

    def __init__(self) -> None:
        self._open: dict[str, HandoffStart | Claim] = {}
        """The moves and early ends by key, until they have ended or their stops have failed."""
        self._trials: set[str] = set()
        """Those of them that began after the last failure, to test whether stops work again."""
        self._clean_stops_left = 0
        self._pause_s = 0.0
        self._paused_until = -inf
        self._held_until: dict[str, float] = {}
        self._has_last_stop_failed = False
        self._early_ends_max = 1
        self._spare_clean_stops = 0
        """Those since a recent failure that have not outweighed another yet."""

    def is_paused(self, now: float) -> bool:
        """Whether no voluntary move may begin."""
        return now < self._paused_until

    @property
    def is_on_trial(self) -> bool:
        """Whether shards move one at a time, to test whether stops work again."""
        return self._clean_stops_left > 0

    def allowed(self, moves: int) -> int:
        """How many of so many moves may begin after the pause."""
        return min(moves, 0 if self._open else 1) if self.is_on_trial else moves

    def allowed_early_ends(self, now: float, *, unreported: int, slow: int) -> int:
        """How many more early ends may begin, beside those that executors are about to report."""
        if self.is_paused(now):
            return 0
        ending = sum(isinstance(stop, Claim) for stop in self._open.values())
        limit = self._early_ends_max + min(slow, SLOW_ENDS_MAX)
        return max(0, self.allowed(limit - ending) - unreported)

    def record_waiting(self, count: int) -> None:
        """Lower the limit on early ends to the number of shards that may need a place."""
        self._early_ends_max = max(1, min(self._early_ends_max, count))

    @property
    def held(self) -> Collection[str]:
        """The shards that stay because their stop has failed."""
        return self._held_until.keys()

    def record_moves(self, moves: Iterable[HandoffStart]) -> None:
        """Follow the voluntary ones of these moves, which have just begun."""
        self._follow({move.key: move for move in moves if move.cause in _VOLUNTARY})

    def record_early_ends(self, claims: Iterable[Claim]) -> None:
        """Follow these shards, which have just begun to end early."""
        self._follow({claim.key: claim for claim in claims})

    def _follow(self, voluntary: Mapping[str, HandoffStart | Claim]) -> None:
        self._open |= voluntary
        if self._clean_stops_left:
            self._trials.update(voluntary)

    def record_failure(self, key: str, epoch: int, now: float) -> None:
        """Begin the next pause, if a voluntary move or an early end caused this stop."""
        if key not in self._open or self._open[key].epoch != epoch:
            return
        is_early_end = isinstance(self._open.pop(key), Claim)
        # Executors choose which shards end early, so a broken tenant has its turn again and again.
        is_known_fault = key in self._held_until and not self._has_last_stop_failed
        self._held_until[key], self._has_last_stop_failed = now + HOLD_S, True
        is_outweighed = is_early_end and self._spare_clean_stops >= CLEAN_STOPS
        self._spare_clean_stops = max(0, self._spare_clean_stops - CLEAN_STOPS)
        if is_known_fault or is_outweighed:
            self._trials.discard(key)
            return
        # Moves that began together are one attempt, however far apart their stops time out.
        if key in self._trials or not self._clean_stops_left:
            self._pause_s = PAUSES.after(self._pause_s)
        self._paused_until = now + self._pause_s
        self._clean_stops_left, self._early_ends_max = CLEAN_STOPS, 1
        self._trials.clear()

    def review(self, namespace: NamespaceState, now: float) -> None:
        """Count the moves that have ended. An executor reports a failed stop before its release."""
        for key in self._open.keys() - namespace.in_flight:
            stop = self._open.pop(key)
            if isinstance(stop, Claim) or key in namespace.owned(stop.target):  # not withdrawn
                self._has_last_stop_failed = False
                self._clean_stops_left -= key in self._trials
                self._early_ends_max += isinstance(stop, Claim)
                self._spare_clean_stops += 1
            self._trials.discard(key)
        if self._clean_stops_left <= 0 or now >= self._paused_until + PAUSES.memory_s:
            self._clean_stops_left, self._pause_s = 0, 0.0
            self._trials.clear()
        self._held_until = {key: until for key, until in self._held_until.items() if until > now}
        spare_max = OUTWEIGHED_MAX * CLEAN_STOPS if self._held_until else 0
        self._spare_clean_stops = min(self._spare_clean_stops, spare_max)
