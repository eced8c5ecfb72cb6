"""The idle shards that executors would end, if other shards needed their places."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import inf
from typing import Final

OFFER_S: Final = 2.0
"""How long the leader holds an offer before it responds that no place is needed."""

KNOWN_S: Final = 3 * OFFER_S
"""How long an offer's count is believed. An executor with idle shards offers them all the time."""

SLOW_STOP_S: Final = 1.0
"""How long a new shard waits for one stop, before another idle shard ends for it."""


@dataclass(slots=True)
class IdleOffer:
    """One executor's latest offer."""

    count: int
    """How many idle shards it has."""
    idle_s: Sequence[float]
    """For how long the least recently used of them had been idle."""
    received_at: float
    is_open: bool = True
    """Whether the executor still waits for the response."""
    taken: int = 0
    taken_at: float = -inf

    def take(self, count: int, now: float) -> None:
        """Record that the executor is told to end so many shards."""
        self.is_open, self.taken, self.taken_at = False, count, now

    def ending(self, now: float) -> int:
        """Return how many shards it is about to end. Its next offer shows that it has done so."""
        return self.taken if now < self.taken_at + OFFER_S else 0

    def is_known(self, now: float) -> bool:
        """Whether the offer is recent enough for `count`."""
        return now < self.received_at + KNOWN_S
