"""Decides when one job of one shard runs next, and for which due time. It does no I/O.

Only a successful run advances the record. Times are Unix milliseconds on the leader's clock.
"""

from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from shard_coordinator.executor.jobs.definitions import Job
from shard_coordinator.protocol import JobProgress

CLOCK_SKEW_MS: Final = 60_000  # nodes let an owner replace a due time that is further ahead

_FIRST_RETRY_MS: Final = 1_000  # each further delay is twice as long, up to a limit
# That limit is this part of the time for which the job has failed, within these bounds.
_RETRY_RATIO: Final = 1 / 20
_RETRY_LIMITS_MS: Final = (25_000, 300_000)


@dataclass(slots=True)
class FailedRuns:
    """The failures of a job since it last succeeded. Those on earlier owners count as one."""

    first_ms: int
    count: int = 0
    delay_ms: float = _FIRST_RETRY_MS / 2
    duration_ms: int = 0  # of the last
    fence_epoch: int = 0


class ShardJob:
    """One job of one shard, while this executor owns the shard."""

    __slots__ = ("definition", "failed", "has_succeeded", "ready_ms", "record", "usual_ms")

    def __init__(self, job: Job, key: str, record: JobProgress | None, now_ms: int) -> None:
        """Continue from the previous owner's record, if there is one."""
        self.definition: Final = job
        self.failed: FailedRuns | None = None
        self.has_succeeded = False  # on this executor
        self.record = record or JobProgress(key, job.name, job.schedule.first(key, now_ms))
        self.usual_ms = self.record.duration_ms
        self.ready_ms = now_ms  # from when the next attempt may begin
        if self.record.error_ms > self.record.began_ms + self.record.duration_ms:
            self.failed = FailedRuns(now_ms, count=1)  # a move is no proof of recovery
        self.plan(now_ms)

    def plan(self, now_ms: int) -> None:
        """Fit the record to the schedule and the clock, which may both have changed."""
        record, schedule, key = self.record, self.definition.schedule, self.record.key
        due_ms = record.due_ms
        if due_ms > now_ms + 2 * schedule.period_ms + CLOCK_SKEW_MS:
            due_ms = schedule.latest(key, now_ms)  # it ran under a clock that was far ahead
        # A new schedule makes up only for the time since the old one was due.
        done_until_ms = max(due_ms, min(now_ms, record.next_ms - 1))
        next_ms = schedule.after(key, done_until_ms)
        self.record = replace(record, due_ms=due_ms, next_ms=next_ms)
        # A first run is not late for the time before its shard arrived.
        self.ready_ms = next_ms if due_ms else max(next_ms, now_ms)

    def due_ms(self, now_ms: int) -> int:
        """Return the due time of a run that begins now. It makes up for all earlier ones."""
        return max(self.record.next_ms, self.definition.schedule.latest(self.record.key, now_ms))

    def after(self, at_ms: int) -> int:
        """Return the first due time after this time."""
        return self.definition.schedule.after(self.record.key, at_ms)

    def postpone(self, until_ms: int) -> None:
        """Let the next attempt wait, because its shard cannot begin one now."""
        self.ready_ms = until_ms

    def succeed(self, due_ms: int, began_ms: int, duration_ms: int) -> None:
        """Record a run that has returned."""
        self.ready_ms = self.after(due_ms)
        self.usual_ms = (self.usual_ms + duration_ms) // 2 if self.record.due_ms else duration_ms
        self.failed, self.has_succeeded = None, True
        self.record = replace(
            self.record,
            next_ms=self.ready_ms,
            due_ms=due_ms,
            began_ms=began_ms,
            duration_ms=duration_ms,
        )

    def fail(
        self, error: str, now_ms: int, duration_ms: int, jitter: float, fence_epoch: int = 0
    ) -> FailedRuns:
        """Record a failed run, and plan its retry. `jitter` is a random number from 0 to 1."""
        failed = self.failed = self.failed or FailedRuns(now_ms)
        least_ms, most_ms = _RETRY_LIMITS_MS
        limit_ms = min(max(_RETRY_RATIO * (now_ms - failed.first_ms), least_ms), most_ms)
        failed.count += 1
        failed.fence_epoch = fence_epoch
        failed.delay_ms, failed.duration_ms = min(2 * failed.delay_ms, limit_ms), duration_ms
        self.ready_ms = min(now_ms + round(failed.delay_ms * (1 - jitter / 2)), self.after(now_ms))
        self.record = replace(self.record, error=error, error_ms=now_ms)
        return failed

    @property
    def load(self) -> float:
        """The part of the time in which the job runs. Unlike a measured rate, it has no bursts."""
        return min(1.0, self.usual_ms / self.definition.schedule.period_ms)
