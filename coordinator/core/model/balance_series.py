"""A time series of load balance, used only for charts."""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from coordinator.core.model.formats import DESCRIPTIONS_FORMAT, since_format

PAST_MAX: Final = 720
"""Replicated points: 12 hours at one per minute, or 60 KB per namespace."""

RECENT_MAX: Final = 720
"""Points in the leader's memory: one hour at one every 5 s."""


@dataclass(frozen=True, slots=True)
class OwnedBalance:
    """The figures of a `BalancePoint`, with each moving shard at its present owner."""

    hottest: float
    mean: float
    coldest: float
    spread: float


@dataclass(frozen=True, slots=True)
class BalancePoint:
    """The executors' utilization at one time. A moving shard counts at its next owner."""

    at_ms: int
    hottest: float
    mean: float
    coldest: float
    spread: float
    """Standard deviation divided by the mean."""
    executors: int
    best_possible: float | None = None
    """The highest utilization under an optimal placement, if known."""
    static_hash: float | None = None
    """The highest utilization under static hashing, if known."""
    owned: OwnedBalance | None = field(default=None, metadata=since_format(DESCRIPTIONS_FORMAT))
    """Set while shards move."""


def append_point(past: Sequence[BalancePoint], point: BalancePoint) -> tuple[BalancePoint, ...]:
    """Return the series with a point appended, limited to `PAST_MAX` points.

    Existing points with later timestamps came from a fast clock and are dropped.
    """
    kept = [old for old in past if old.at_ms < point.at_ms]
    return (*kept[-(PAST_MAX - 1) :], point)


class RecentPoints:
    """The current leader's high-resolution series."""

    __slots__ = ("_points",)

    def __init__(self) -> None:
        self._points: deque[BalancePoint] = deque(maxlen=RECENT_MAX)

    def add(self, point: BalancePoint) -> None:
        """Append a point, dropping any later ones left by a fast clock."""
        while self._points and self._points[-1].at_ms >= point.at_ms:
            self._points.pop()
        self._points.append(point)

    @property
    def newest(self) -> BalancePoint | None:
        """The last point added."""
        return self._points[-1] if self._points else None

    def merged_with(self, past: Sequence[BalancePoint], since_ms: int) -> list[BalancePoint]:
        """Return the points after `since_ms`, using `past` for the time before this series."""
        first_ms = self._points[0].at_ms if self._points else None
        older = (point for point in past if first_ms is None or point.at_ms < first_ms)
        return [point for point in (*older, *self._points) if point.at_ms > since_ms]
