"""Chooses which of the shards that must move are examined in one step.

A drained zone may hold 100,000 shards, of which a step moves a few dozen. Reading all of them in
each step would make the drain quadratic. Reading only the first would end it early, because those
may be pinned or fit nowhere. So each source has a window on its keys, which advances whenever
nothing in the windows could move. The first keys are the most urgent, and are always examined too.
"""

from collections.abc import Collection, Mapping
from itertools import islice
from math import inf
from typing import Final

from coordinator.core.drains.trackers.drain_order import BiggestFirst

EXAMINED_MAX: Final = 2_000
"""Shards in all windows together, beyond one for each source. They take about 8 ms."""

EXAMINED_MIN: Final = 200
EXAMINED_PER_MOVE: Final = 32
"""Most steps of a long drain only replace a few finished moves, and so need a smaller choice."""

ADVANCE_INTERVAL_S: Final = 0.2
"""The time between steps that only search on, which limits the cost of a blocked drain."""


class MoveSearch:
    """The windows of one namespace."""

    def __init__(self) -> None:
        self.next_at = inf
        """When to examine the next windows, if the last ones had no shard that could move."""
        self.orders: dict[str, BiggestFirst] = {}
        """The keys of the drained executors."""
        self._starts: dict[str, int] = {}
        self._ends: dict[str, int] = {}
        """Only for the sources that are larger than their window."""

    def windows(self, sources: Mapping[str, Collection[str]], moves: int) -> dict[str, list[str]]:
        """Return each source's keys to examine. Large sources share what small ones leave."""
        starts, self._starts, self._ends = self._starts, {}, {}
        examined = min(EXAMINED_MAX, max(EXAMINED_MIN, EXAMINED_PER_MOVE * moves))
        budget, windows = examined + len(sources), dict[str, list[str]]()
        for name, keys in sorted(sources.items(), key=lambda item: len(item[1])):
            size, start = min(len(keys), budget // (len(sources) - len(windows))), 0
            if size < len(keys):
                start = starts.get(name, 0)
                start = self._starts[name] = start if start < len(keys) else 0
                self._ends[name] = start + size
            windows[name] = [*islice(keys, min(start, size)), *islice(keys, start, start + size)]
            budget -= size
        return windows

    def advance(self, now: float) -> None:
        """Move on from the last windows."""
        self._starts = self._ends
        self.next_at = now + ADVANCE_INTERVAL_S if self._ends else inf
