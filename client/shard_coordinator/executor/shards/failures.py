"""Counts the failures of shards' tasks and generators, and decides the delay of each restart.

The executor never gives up by itself. Only the leader can tell one broken shard from a database
that fails them all, so it decides whether a shard moves.

A task marks its work with `in_use()`, but may also load its state in such a block. Loading comes
first and is the same in each run, so a run's first blocks count as work only if the run before did
not get that far. Where that leaves doubt, the shard is reported as failing but is never parked.
"""

import heapq
import math
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.user_code.error_text import error_text
from shard_coordinator._support.user_code.redaction import redacted
from shard_coordinator.errors import FencedOut
from shard_coordinator.ownership.activity import Activity
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.wire.protocol import Failures

FIRST_DELAY_S: Final = 0.5  # each further delay is twice as long
DELAY_MAX_S: Final = 25.0  # so that work resumes within 30 s of a repair
RECOVERED_S: Final = 120.0  # the shortest run that ends a series of failures
_RECOVERED_MAX_S: Final = 7_500.0  # the longest: two attempts of an hourly task
_SINGLE_FAILURE_S: Final = 600.0  # how long one failure is reported; that makes heartbeats larger
_EPOCH_LIMIT: Final = 2**53  # a node would reject the whole acknowledgement
_LONG_RUN_S: Final = 10.0  # a run of this length has probably worked; the leader assumes the same
_LOADING_S: Final = 2.0  # several blocks may all be loading if they end this early in a run
_LOADING_BLOCKS_MAX: Final = 3
ERRORS_MAX: Final = 64  # error texts per heartbeat
_EARLY_REPORT_EVERY_S: Final = 0.25


@dataclass(frozen=True, slots=True)
class _FailedRun:
    """What is known about one run that has failed."""

    ended_at: float
    ran_s: float
    blocks_done: int
    did_work: bool
    is_failure_clear: bool  # a block failed or a call timed out, unlike in a dropped connection
    error: str
    fence_epoch: int

    @property
    def may_have_worked(self) -> bool:
        """Whether parking the shard could stop work. It would save little after a slow run."""
        if self.did_work or self.blocks_done > 1:
            return True
        if self.blocks_done == 1:
            return self.ran_s >= (_LONG_RUN_S if self.is_failure_clear else _LOADING_S)
        return self.ran_s >= (RECOVERED_S if self.is_failure_clear else _LONG_RUN_S)


@dataclass(slots=True)
class _Series:
    """The failures of one shard since it last recovered."""

    first: _FailedRun
    last: _FailedRun
    count: int = 1
    has_failed_block: bool = False  # and no successful one between that and the end of `last`
    delay_limit_s: float = FIRST_DELAY_S
    restarted_at: float | None = None  # None until the next run has started

    def running_s(self, now: float) -> float:
        return 0.0 if self.restarted_at is None else now - self.restarted_at

    def works_again(self, activity: Activity) -> bool:
        """Whether the current run has certainly finished a block of work."""
        if self.restarted_at is None:
            return False
        is_further = activity.blocks.done > self.last.blocks_done
        return is_further or _is_past_loading(activity, self.restarted_at)

    def needs_success(self, activity: Activity) -> bool:
        """Whether a block has failed, and none has succeeded since."""
        if self.count == 1 and activity.blocks.done:
            return False  # nothing suggests yet that the task's first block only loads
        return self.has_failed_block and not self.works_again(activity)

    def is_over(self, activity: Activity, now: float) -> bool:
        """Whether the current run has lasted long enough to forget these failures."""
        if self.running_s(now) < RECOVERED_S or self.needs_success(activity):
            return False
        has_outlasted = self.running_s(now) >= min(2.0 * self.last.ran_s, _RECOVERED_MAX_S)
        return has_outlasted or self.works_again(activity)

    def is_continued_by(self, run: _FailedRun) -> bool:
        # A quick failure after a slow one is a new fault, which must not look old to the leader.
        is_new_fault = self.count > 1 and self.last.ran_s >= RECOVERED_S and run.ran_s < _LONG_RUN_S
        return not (run.did_work or is_new_fault)


class FailureLog:
    """The recent failures of one executor's shards."""

    def __init__(
        self,
        clock: Callable[[], float] = lease_now_s,
        rng: random.Random | None = None,
        report_now: Callable[[], object] = lambda: None,
    ) -> None:
        self.clock: Final = clock
        self.is_in_use = False  # the shards run a task or a generator, whose failures are seen
        self._report_now: Final = report_now
        self._reported_early_at = -math.inf
        self.of_jobs: Callable[[], dict[str, Failures]] | None = None  # with scheduled jobs
        self._rng: Final = rng or random.Random()
        self._series: Final[dict[Shard, _Series]] = {}

    def record(self, shard: Shard, error: BaseException, ran_s: float) -> tuple[int, float]:
        """Record a failure. Return its number in the series, and the delay before the restart."""
        now, series, activity = self.clock(), self._series.get(shard), shard.activity
        did_work, has_failed_block = (
            _is_past_loading(activity, now - ran_s),
            activity.blocks.has_failed,
        )
        if series is not None:
            did_work |= series.works_again(activity)
            has_failed_block |= series.needs_success(activity)
        run = _FailedRun(
            ended_at=now,
            ran_s=ran_s,
            blocks_done=activity.blocks.done,
            did_work=did_work,
            is_failure_clear=activity.blocks.has_failed or _was_hanging(activity, error, ran_s),
            error=redacted(error_text(error)),
            fence_epoch=fence_epoch(error),
        )
        if series is None or series.is_over(activity, now) or not series.is_continued_by(run):
            series = self._series[shard] = _Series(run, run)
            if not run.may_have_worked:
                self._report_early(now)
        else:
            series.count += 1
            series.last, series.restarted_at = run, None
            series.delay_limit_s = min(2.0 * series.delay_limit_s, DELAY_MAX_S)
            if run.may_have_worked and ran_s >= _LOADING_S:
                series.delay_limit_s = FIRST_DELAY_S
        series.has_failed_block = has_failed_block
        activity.blocks.restart_count()
        return series.count, self._rng.uniform(series.delay_limit_s / 2, series.delay_limit_s)

    def _report_early(self, now: float) -> None:
        """Let the leader end the retry of a parked shard before it makes a second attempt."""
        if now >= self._reported_early_at + _EARLY_REPORT_EVERY_S:
            self._reported_early_at = now
            self._report_now()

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
        return None if series is None else (series.last.error, series.last.fence_epoch)

    def report(self, now: float) -> dict[str, Failures]:
        """Return the series by key."""
        due = {}
        for shard, series in list(self._series.items()):
            is_news = series.count > 1 or series.running_s(now) < _SINGLE_FAILURE_S
            if series.is_over(shard.activity, now):
                self.forget(shard)
            elif is_news or series.needs_success(shard.activity):
                due[shard] = series
        latest = set(heapq.nlargest(ERRORS_MAX, due, lambda shard: due[shard].last.ended_at))
        report = self.of_jobs() if self.of_jobs else {}
        for shard, series in due.items():
            entry = _entry(series, shard.activity, now, with_error=shard in latest)
            if self.of_jobs is not None:  # a park would stop them
                entry = replace(entry, may_have_worked=True)
            report[shard.key] = entry
        return report


def _entry(series: _Series, activity: Activity, now: float, *, with_error: bool) -> Failures:
    last, did_work = series.last, None
    if last.did_work or series.works_again(activity):
        did_work = True
    elif last.is_failure_clear or series.has_failed_block:
        did_work = False
    return Failures(
        count=series.count,
        for_s=round(max(0.0, now - series.first.ended_at), 1),
        ran_s=round(max(0.0, last.ran_s), 1),
        running_s=round(max(0.0, series.running_s(now)), 1),
        error=last.error if with_error else "",
        fence_epoch=last.fence_epoch,
        did_work=did_work,
        needs_job=series.needs_success(activity),
        may_have_worked=last.may_have_worked,
        worked_before=series.first.did_work,
    )


def _is_past_loading(activity: Activity, started_at: float) -> bool:
    """Whether a run has finished more blocks than loading explains."""
    is_late = activity.blocks.done_at >= started_at + _LOADING_S
    return activity.blocks.done > (1 if is_late else _LOADING_BLOCKS_MAX)


def _was_hanging(activity: Activity, error: BaseException, ran_s: float) -> bool:
    """Whether the run ended in a timeout, other than that of a long stream without blocks."""
    has_blocks = activity.blocks.done_at > -math.inf
    has_timed_out = any(isinstance(cause, TimeoutError) for cause in _causes(error))
    return has_timed_out and (has_blocks or ran_s < RECOVERED_S)


def fence_epoch(error: BaseException | None) -> int:
    """Return the highest epoch of a store that caused the error by `FencedOut`, or else 0."""
    epochs = (cause.highest for cause in _causes(error) if isinstance(cause, FencedOut))
    return max((epoch for epoch in epochs if epoch < _EPOCH_LIMIT), default=0)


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
