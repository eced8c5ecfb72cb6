"""Counts the failures of shards' tasks and generators, and decides the delay of each restart.

The executor never gives up by itself. Only the leader can tell one broken shard from a database
that fails them all, so it decides whether a shard moves.
"""

import heapq
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.user_code.callbacks import error_text
from shard_coordinator.errors import FencedOut
from shard_coordinator.executor.shards.local_shard import ERROR_TEXT_MAX
from shard_coordinator.protocol import Failures
from shard_coordinator.shard import Shard

FIRST_DELAY_S: Final = 0.5  # each further delay is twice as long
DELAY_MAX_S: Final = 30.0
RECOVERED_S: Final = 120.0  # a run of this length ends a series of failures
_ERRORS_MAX: Final = 64  # error texts per heartbeat


@dataclass(slots=True)
class _Series:
    """The failures of one shard since it last ran for `RECOVERED_S`."""

    first_at: float
    count: int = 0
    last_at: float = 0.0
    ran_s: float = 0.0
    error: str = ""
    fence_epoch: int = 0
    restarted_at: float | None = None  # None until the next run has started

    def running_s(self, now: float) -> float:
        return 0.0 if self.restarted_at is None else now - self.restarted_at


class FailureLog:
    """The recent failures of one executor's shards."""

    def __init__(
        self, clock: Callable[[], float] = lease_now_s, rng: random.Random | None = None
    ) -> None:
        self.clock: Final = clock
        self.is_in_use = False  # the shards run a task or a generator, whose failures are seen
        self._rng: Final = rng or random.Random()
        self._series: Final[dict[Shard, _Series]] = {}

    def record(self, shard: Shard, error: BaseException, ran_s: float) -> tuple[int, float]:
        """Record a failure. Return its number in the series, and the delay before the restart."""
        now, series = self.clock(), self._series.get(shard)
        if series is None or series.running_s(now) >= RECOVERED_S:
            series = self._series[shard] = _Series(now)
        series.count += 1
        series.last_at, series.ran_s, series.restarted_at = now, ran_s, None
        series.error, series.fence_epoch = error_text(error)[:ERROR_TEXT_MAX], fence_epoch(error)
        limit_s = min(DELAY_MAX_S, FIRST_DELAY_S * 2.0 ** min(series.count - 1, 16))
        return series.count, self._rng.uniform(limit_s / 2, limit_s)

    def record_restart(self, shard: Shard) -> None:
        """Record that the shard runs again."""
        if (series := self._series.get(shard)) is not None and series.restarted_at is None:
            series.restarted_at = self.clock()

    def forget(self, shard: Shard) -> None:
        """End the shard's series."""
        self._series.pop(shard, None)

    def last_error(self, shard: Shard) -> tuple[str, int] | None:
        """Return the text and the fence's epoch of the shard's last failure, if it has a series."""
        series = self._series.get(shard)
        return None if series is None else (series.error, series.fence_epoch)

    def report(self, now: float) -> dict[str, Failures]:
        """Return the series by key, for a heartbeat."""
        for shard, series in list(self._series.items()):
            if series.running_s(now) >= RECOVERED_S:
                self.forget(shard)
        latest = set(heapq.nlargest(_ERRORS_MAX, self._series, lambda s: self._series[s].last_at))
        return {
            shard.key: Failures(
                count=series.count,
                for_s=round(max(0.0, now - series.first_at), 1),
                ran_s=round(max(0.0, series.ran_s), 1),
                running_s=round(max(0.0, series.running_s(now)), 1),
                error=series.error if shard in latest else "",
                fence_epoch=series.fence_epoch,
            )
            for shard, series in self._series.items()
        }


def fence_epoch(error: BaseException | None) -> int:
    """Return the highest epoch of a store that caused the error by `FencedOut`, or else 0."""
    highest, seen, unseen = 0, set(), [] if error is None else [error]
    while unseen:
        if id(error := unseen.pop()) in seen:
            continue
        seen.add(id(error))
        if isinstance(error, FencedOut):
            highest = max(highest, error.highest)
        if isinstance(error, BaseExceptionGroup):
            unseen += error.exceptions
        if (cause := error.__cause__ or error.__context__) is not None:
            unseen.append(cause)
    return highest
