"""Slows down a whole pool's relief while that relief itself causes most overloads.

A moved shard costs more until its cache is warm. In a busy pool it fills its target, which then
sheds warm shards, and so on for ever, although the demand is constant. An executor's own backoff
does not end that, because a large pool always has executors without one.

So the executors of a pool share a least wait. It doubles when a recent target needs a round of its
own, and halves for any other overload. It begins at half of the shortest wait, so that one such
overload changes nothing: a target also fills by chance, and a small pool must then react quickly.

The wait ends once the pool is calm. Rounds alone do not show that: while the wait works, cold
caches still fill executors, but most of them recover before their round.

Only an overload that has outlasted its own wait interrupts the calm, and only in its first minute,
because one shard can fill an executor for ever.
"""

from dataclasses import dataclass
from math import inf
from typing import Final

FOLLOWS_S: Final = 30.0
"""An overload *follows* a round if it begins this soon after its executor took shards in it."""

CALM_S: Final = 120.0
"""The wait ends after this long without an overload that it could have delayed."""

HALF_LIFE_S: Final = 600.0
"""Without any rounds, the wait halves in this time. A pool with frequent bursts is never calm, and
has no rounds either while the wait is longer than a burst."""


@dataclass(slots=True)
class SharedWait:
    """The least wait of one pool's full executors, between two limits."""

    min_s: float
    max_s: float
    _wait_s: float = 0.0
    _updated_at: float = -inf

    def seconds(self, now: float) -> float:
        """The present wait."""
        if now - self._updated_at > CALM_S:
            return self.min_s
        faded: float = 0.5 ** (max(0.0, now - self._updated_at) / HALF_LIFE_S)
        return max(self.min_s, self._wait_s * faded)

    def interrupt_calm(self, now: float) -> None:
        """Keep the wait for another `CALM_S`, unless it has ended."""
        self._wait_s, self._updated_at = self.seconds(now), now

    def record_overload(self, now: float, *, follows_round: bool) -> None:
        """Count an overload at the end of its first round."""
        factor = 2.0 if follows_round else 0.5
        self.interrupt_calm(now)
        self._wait_s = min(self.max_s, factor * self._wait_s)
