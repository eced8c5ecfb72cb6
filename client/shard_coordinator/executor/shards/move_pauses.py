"""Estimates how long a move interrupts a shard, from the executor's latest starts and stops."""

import math
from collections import deque
from statistics import median_low
from typing import Final

from shard_coordinator.ownership.activity import Activity

_SAMPLES: Final = 15
_STRAIN_PER_RETRY_S: Final = 1.0
_STRAIN_MAX_S: Final = 60.0


class MovePauses:
    """The latest durations of each part of a move, without the time in a queue."""

    def __init__(self) -> None:
        self.starts: Final = deque[float](maxlen=_SAMPLES)
        self.stops: Final = deque[float](maxlen=_SAMPLES)
        self._first_blocks: Final = deque[list[float]](maxlen=_SAMPLES)  # one or two of each shard
        self.strained_until = -math.inf  # starts have recently needed several attempts

    def record_start(self, began_at: float, now: float, *, was_retried: bool) -> None:
        """Record a successful start. Shards that never start are no sign of too many starts."""
        self.starts.append(now - began_at)
        if was_retried:
            until = max(now, self.strained_until) + _STRAIN_PER_RETRY_S
            self.strained_until = min(until, now + _STRAIN_MAX_S)

    def watch_warm_up(self, activity: Activity) -> None:
        """Record by how much a task's first block outlasts its second. A task has no start."""
        activity.watch(_WarmUp(activity, self._first_blocks))

    def typical_s(self) -> float | None:
        """Return the sum of the medians, or None before the first start."""
        if not self.starts:
            return None
        warm_ups = [first_s - sum(second) for first_s, *second in self._first_blocks.copy()]
        parts = (self.starts, self.stops, warm_ups)
        return round(sum(max(0.0, median_low(part)) for part in parts if part), 3)


class _WarmUp:
    """Times two consecutive blocks. It runs in the thread of each block that begins or ends."""

    def __init__(self, activity: Activity, results: deque[list[float]]) -> None:
        self._activity: Final = activity
        self._results: Final = results
        self._block: tuple[object, float] | None = None  # and when it began
        self._durations: Final[list[float]] = []

    def __call__(self) -> None:
        activity, block = self._activity, self._block
        if block is None:
            self._block = next(reversed(activity.work().items()), None)
        elif not activity.is_open(block[0]):
            self._block = None
            self._durations.append(activity.clock() - block[1])
            if len(self._durations) == 1:
                self._results.append(self._durations)
            else:
                activity.unwatch(self)
