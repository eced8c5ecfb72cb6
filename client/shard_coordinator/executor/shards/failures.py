"""Counts the failures of shards' tasks and generators, and decides the delay of each restart.

The executor never gives up by itself. Only the leader can tell one broken shard from a database
that fails them all, so it decides whether a shard moves.
"""

import heapq
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.user_code.callbacks import error_text
from shard_coordinator._support.user_code.redaction import redacted
from shard_coordinator.errors import FencedOut
from shard_coordinator.protocol import Failures
from shard_coordinator.shard import Shard

FIRST_DELAY_S: Final = 0.5  # each further delay is twice as long
DELAY_MAX_S: Final = 25.0  # so that work resumes within 30 s of a repair
RECOVERED_S: Final = 120.0  # a run of this length ends a series of failures
_LONG_RUN_S: Final = 10.0  # a run of this length has probably worked; the leader assumes the same
_WORK_MIN_S: Final = 2.0  # a shorter run is a crash loop, even if it finishes jobs
_ERRORS_MAX: Final = 64  # error texts per heartbeat


@dataclass(slots=True)
class _Series:
    """The failures of one shard since it last did work, or ran for `RECOVERED_S`."""

    first_at: float
    count: int = 0
    last_at: float = 0.0
    ran_s: float = 0.0
    did_work: bool | None = None
    delay_limit_s: float = 0.0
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
        activity = shard.activity
        did_work = _did_work(activity.jobs_done, activity.jobs_failed, error, ran_s)
        activity.jobs_done = activity.jobs_failed = 0
        if series is None or did_work or series.running_s(now) >= RECOVERED_S:
            series = self._series[shard] = _Series(now)
        series.count += 1
        series.last_at, series.ran_s, series.restarted_at = now, ran_s, None
        series.error, series.fence_epoch = redacted(error_text(error)), fence_epoch(error)
        series.did_work = did_work
        if series.count == 1 or (did_work is None and ran_s >= _LONG_RUN_S):
            series.delay_limit_s = FIRST_DELAY_S
        else:
            series.delay_limit_s = min(2.0 * series.delay_limit_s, DELAY_MAX_S)
        return series.count, self._rng.uniform(series.delay_limit_s / 2, series.delay_limit_s)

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

    def report(self, now: float, *, with_work: bool = True) -> dict[str, Failures]:
        """Return the series by key, for a heartbeat. Older nodes refuse `did_work`."""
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
                did_work=series.did_work if with_work else None,
            )
            for shard, series in self._series.items()
        }


def _did_work(jobs_done: int, jobs_failed: int, error: BaseException, ran_s: float) -> bool | None:
    """Whether a failed run did work, as before a dropped connection. None if that is unknown."""
    if jobs_done > jobs_failed and ran_s >= _WORK_MIN_S:
        return True
    has_timed_out = any(isinstance(cause, TimeoutError) for cause in _causes(error))
    if not jobs_done and (jobs_failed or has_timed_out):
        return False
    return None


def fence_epoch(error: BaseException | None) -> int:
    """Return the highest epoch of a store that caused the error by `FencedOut`, or else 0."""
    return max((c.highest for c in _causes(error) if isinstance(c, FencedOut)), default=0)


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield the error, and all that it contains or was caused by."""
    seen, unseen = set(), [] if error is None else [error]
    while unseen:
        if id(error := unseen.pop()) in seen:
            continue
        seen.add(id(error))
        yield error
        if isinstance(error, BaseExceptionGroup):
            unseen += error.exceptions
        if (cause := error.__cause__ or error.__context__) is not None:
            unseen.append(cause)
