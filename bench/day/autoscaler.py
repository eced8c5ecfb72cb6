"""A model of Kubernetes' autoscaler, as KEDA sets it up for configs/kubernetes/scaled-object*.yaml.

It follows horizontal.go and replica_calculator.go in Kubernetes' pkg/controller/podautoscaler.
Each trigger proposes a size, with its own tolerance, and the largest wins. While a trigger has no
value, the others can only grow the fleet.
"""

from collections import deque
from collections.abc import Callable, Sequence
from math import ceil
from statistics import fmean
from typing import Final, NamedTuple

POLL_S: Final = 15
"""The time between Kubernetes' decisions, for each of which KEDA runs the queries."""
TOLERANCE: Final = 0.1
"""Kubernetes ignores a relative difference up to this."""

# The settings of the files.
HIGH_MARK: Final = 0.75
THRESHOLD: Final = 0.91
SIZE_MIN, SIZE_MAX = 2, 50
GROWTH_PERCENT, GROWTH_PERIOD_S = 20, 60
SHRINK_PERIOD_S: Final = 120
STABILISATION_S, PEAK_STABILISATION_S = 1800, 600
MEAN_WINDOW_S, PEAK_WINDOW_S = 1800, 120

CPU_TARGET: Final = HIGH_MARK * THRESHOLD
"""The mean utilisation that `executors_needed` would aim for if shards could be divided."""


class Scrape(NamedTuple):
    """The metrics at one time. The last two are sums over the executors."""

    needed: int | None
    recent_load: float | None
    cpu: float = 0.0


class Trigger(NamedTuple):
    query: Callable[[Sequence[Scrape]], float | None]
    """Gets a scrape for every `POLL_S`, the newest last."""
    threshold: float


def _needed_within(scrapes: Sequence[Scrape], window_s: int) -> list[int]:
    return [one.needed for one in scrapes[-window_s // POLL_S :] if one.needed is not None]


def _mean_needed(scrapes: Sequence[Scrape]) -> float | None:
    return None if scrapes[-1].needed is None else fmean(_needed_within(scrapes, MEAN_WINDOW_S))


def _peak_needed(scrapes: Sequence[Scrape]) -> float | None:
    return max(_needed_within(scrapes, PEAK_WINDOW_S), default=None)


BY_MEAN: Final = (
    Trigger(_mean_needed, THRESHOLD),
    Trigger(lambda scrapes: scrapes[-1].recent_load, HIGH_MARK),
)
BY_PEAK: Final = (Trigger(_peak_needed, THRESHOLD),)
BY_CPU: Final = (Trigger(lambda scrapes: scrapes[-1].cpu, CPU_TARGET),)


def allowed_size(wanted: float) -> int:
    return min(SIZE_MAX, max(SIZE_MIN, ceil(wanted)))


class Autoscaler:
    """Follows its triggers at the pace that the settings allow. Without any, it keeps its size."""

    def __init__(
        self, triggers: Sequence[Trigger], size: int, window_s: int = STABILISATION_S
    ) -> None:
        """`window_s` is the stabilisation window for shrinking."""
        self.triggers = triggers
        self._scrapes: list[Scrape] = []
        self._sizes = [size]
        self._recommended = deque([size], maxlen=ceil(window_s / POLL_S))

    @property
    def size(self) -> int:
        return self._sizes[-1]

    def sizes_within(self, seconds: int) -> list[int]:
        """The sizes after the polls of this last period, the oldest first."""
        return self._sizes[-seconds // POLL_S :]

    def poll(self, scrape: Scrape) -> None:
        """Update `size`. Call this every `POLL_S`."""
        self._scrapes.append(scrape)
        self._sizes.append(self._next_size())

    def _next_size(self) -> int:
        proposals = [self._propose(trigger) for trigger in self.triggers]
        wanted = max(filter(None, proposals), default=0)
        if not wanted or (None in proposals and wanted < self.size):
            self._recommended.append(0)  # the window moves on without a recommendation
            return self.size
        self._recommended.append(wanted)
        if wanted > self.size:
            most = ceil(self.sizes_within(GROWTH_PERIOD_S)[0] * (1 + GROWTH_PERCENT / 100))
            return max(self.size, min(wanted, most))
        least = self.sizes_within(SHRINK_PERIOD_S)[0] - 1
        return min(self.size, max(least, *self._recommended))

    def _propose(self, trigger: Trigger) -> int | None:
        value = trigger.query(self._scrapes)
        if value is None:
            return None
        wanted = value / trigger.threshold
        return self.size if abs(wanted / self.size - 1.0) <= TOLERANCE else allowed_size(wanted)
