"""Keeps, for each pool, the part of its load that has lately moved because loads changed."""

from dataclasses import dataclass, field
from math import exp, inf
from typing import Final, NamedTuple

from coordinator.core.state.namespace import NamespaceState

MEMORY_S: Final = 3 * 3600.0
"""A move's weight decays to 1/e in this time."""

MOVED_RATIO_MAX: Final = 0.9
"""Without a cap, one very bursty hour would affect the rest of the day."""

_FORGOTTEN_RATIO: Final = 1e-9


class PendingMove(NamedTuple):
    """A move that has not ended. It counts only if the shard arrives, as it may be withdrawn."""

    target: str
    pool: str
    load_ratio: float
    """The shard's part of the pool's load."""


@dataclass(slots=True)
class Churn:
    """One namespace's recent moves."""

    pending: dict[str, PendingMove] = field(default_factory=dict)
    """By key."""
    _ratios: dict[str, float] = field(default_factory=dict)
    _added_at: float = -inf

    def moved_ratio(self, pool: str, now: float) -> float:
        """The part of the pool's load that has moved lately."""
        return self._ratios.get(pool, 0.0) * exp(-max(0.0, now - self._added_at) / MEMORY_S)

    def add(self, pool: str, load_ratio: float, now: float) -> None:
        """Record that this part of the pool's load has just moved."""
        if now > self._added_at:
            decayed = ((name, self.moved_ratio(name, now)) for name in self._ratios)
            self._ratios = {name: ratio for name, ratio in decayed if ratio > _FORGOTTEN_RATIO}
            self._added_at = now
        self._ratios[pool] = min(self._ratios.get(pool, 0.0) + load_ratio, MOVED_RATIO_MAX)

    def count_ended_moves(self, namespace: NamespaceState, now: float) -> None:
        """Add the pending moves that have taken place, and forget those that will not."""
        for key in [key for key in self.pending if key not in namespace.in_flight]:
            move = self.pending.pop(key)
            if key in namespace.owned(move.target):
                self.add(move.pool, move.load_ratio, now)
