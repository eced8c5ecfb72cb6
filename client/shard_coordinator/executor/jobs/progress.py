"""Decides when one job of one shard runs next, and for which due time. It does no I/O.

A due time is done when a run succeeds, or when its retries are used up. A run that is cut short
changes nothing, and is therefore repeated. Times are Unix milliseconds on the leader's clock.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import replace

from shard_coordinator.executor.jobs import record_errors
from shard_coordinator.executor.jobs.definitions import Job
from shard_coordinator.executor.jobs.lookups import Lookup
from shard_coordinator.executor.jobs.schedules import MINUTE_MS, Schedule
from shard_coordinator.protocol import JobProgress

CLOCK_SKEW_MS: Final = 60_000  # nodes let an owner replace a due time that is further ahead
OFF_MS: Final = 253_402_300_799_000
"""The next due time of a job that is off. It is the latest time that nodes accept."""

_FIRST_RETRY_MS: Final = 1_000  # each further wait is twice as long
_RETRY_MAX_MS: Final = 300_000
_JITTER_RATIO: Final = 0.25  # the most by which a wait is shortened, to spread an outage's retries


class Failure(NamedTuple):
    """What is known of one failed call."""

    error: str
    at_ms: int
    duration_ms: int = 0
    fence_epoch: int = 0


@dataclass(slots=True)
class FailedRuns:
    """The failures of a job since it last succeeded. Those on earlier owners count as one."""

    first_ms: int
    count: int = 0
    wait_ms: int = 0  # before the latest retry
    error: str = ""  # of the last on this executor, like the next two fields
    duration_ms: int = 0
    fence_epoch: int = 0

    @property
    def is_here(self) -> bool:
        """Whether any of them happened on this executor."""
        return bool(self.error)

    def add(self, failure: Failure, jitter: float) -> int:
        """Count a failure, and return the time for its retry."""
        self.count += 1
        self.error, at_ms, self.duration_ms, self.fence_epoch = failure
        self.wait_ms = min(max(2 * self.wait_ms, _FIRST_RETRY_MS), _RETRY_MAX_MS)
        return at_ms + round(self.wait_ms * (1 - _JITTER_RATIO * jitter))


class ShardJob:
    """One job of one shard, while this executor owns the shard.

    | State      | `lookup` | `schedule` | At `ready_ms`                     |
    | Looking up | set      | None       | A schedule's function is called.  |
    | Scheduled  | None     | set        | The job's function is called.     |
    | Off        | None     | None       | Nothing: the time is `OFF_MS`.    |
    """

    __slots__ = (
        "definition",
        "failed",
        "has_succeeded",
        "is_extra_run",
        "lookup",
        "ready_ms",
        "record",
        "requested_ms",
        "schedule",
        "started_ms",
        "usual_ms",
    )

    def __init__(self, job: Job, key: str, record: JobProgress | None, now_ms: int) -> None:
        """Continue from the previous owner's record, if there is one."""
        self.definition: Final = job
        self.started_ms: Final = now_ms  # when the shard started here
        self.has_succeeded = False  # on this executor
        self.record = record or JobProgress(key, job.name, now_ms + 1)
        self.usual_ms = self.record.duration_ms
        self.ready_ms = now_ms  # from when the next attempt may begin
        self.failed: FailedRuns | None = None
        self.schedule: Schedule | None = None
        self.lookup: Lookup | None = None
        self.requested_ms: int | None = None  # of the first request that waits for a run
        self.is_extra_run = False  # the latest run was requested outside the schedule
        if isinstance(job.schedule, Schedule):
            self._adopt(job.schedule, now_ms, is_new=record is None)
        else:
            self.lookup = Lookup(job, job.schedule, is_new=record is None)
            if record_errors.is_failing(self.record):
                self.failed = FailedRuns(now_ms, count=1)

    # The schedule

    @property
    def is_off(self) -> bool:
        """Whether the shard's own schedule is None."""
        return self.schedule is None and self.lookup is None

    @property
    def has_record(self) -> bool:
        """Whether `record` says anything. That of a new shard waits for its first lookup."""
        return self.lookup is None or not self.lookup.is_new or self.failed is not None

    @property
    def is_frequent(self) -> bool:
        """Whether it runs too often to write a record for each run."""
        if self.definition.is_per_shard and self.schedule is not None:
            return self.schedule.period_ms < MINUTE_MS
        return not self.definition.is_stored

    def take_lookup_result(self, value: object, now_ms: int) -> None:
        """Take what a schedule's function has returned. Raises if the schedule is invalid."""
        if (lookup := self.lookup) is not None and lookup.add(value):
            # A due time that has passed during the lookup is not skipped.
            self._adopt(lookup.schedule(), min(self.started_ms, now_ms), is_new=lookup.is_new)

    def _adopt(self, schedule: Schedule | None, now_ms: int, *, is_new: bool) -> None:
        record = record_errors.without_schedule_error(self.record)
        if record_errors.has_schedule_error(self.record) and not (record.due_ms or record.error):
            is_new |= record.next_ms <= now_ms  # which is then the time of the shard's first start
        if schedule is None:
            # No run could end the failure of a job that is off.
            record = replace(record, next_ms=OFF_MS, error="", error_ms=0)
        elif is_new:
            record = replace(record, next_ms=schedule.first(record.key, record.next_ms - 1))
        self.schedule, self.lookup, self.record, self.failed = schedule, None, record, None
        if record_errors.is_failing(record):
            # One retry comes at once, because a new owner, release or version may be the repair.
            # Waits that double add up to twice the last, so the record tells where they continue.
            wait_ms = (record.error_ms - record.next_ms) // 2
            if self.definition.retries is not None:
                wait_ms = _FIRST_RETRY_MS * 2 ** record_errors.failed_attempts(record) // 2
            self.failed = FailedRuns(now_ms, count=1, wait_ms=wait_ms)
        self.plan(now_ms)

    def plan(self, now_ms: int) -> None:
        """Fit the record to the schedule and the clock, which may both have changed."""
        record, schedule, key = self.record, self.schedule, self.record.key
        if schedule is None:
            self.ready_ms = OFF_MS if self.is_off else now_ms
            return
        due_ms, credible_ms = record.due_ms, now_ms + 2 * schedule.period_ms + CLOCK_SKEW_MS
        if due_ms > credible_ms:
            due_ms = schedule.latest(key, now_ms)  # it ran under a clock that was far ahead
        # A clock that is set back must not repeat a due time whose retries were used up.
        reached_ms = record.error_ms if now_ms < record.error_ms <= credible_ms else now_ms
        # A new schedule makes up only for the time since the old one was due.
        next_ms = schedule.after(key, max(due_ms, min(reached_ms, record.next_ms - 1)))
        if next_ms != record.next_ms:
            record = replace(record, error=record_errors.without_attempt(record.error))
        self.record = replace(record, due_ms=due_ms, next_ms=next_ms)
        # A first run is not late for the time before its shard arrived.
        self.ready_ms = next_ms if due_ms else max(next_ms, now_ms)

    def due_ms(self, now_ms: int) -> int:
        """Return the due time of a run that begins now. It makes up for all earlier ones."""
        if self.schedule is None or self.after(self.record.next_ms) > now_ms:
            return self.record.next_ms
        return self.schedule.latest(self.record.key, now_ms)

    @property
    def abandoned_due_ms(self) -> int | None:
        """The due time whose retries are used up, unless a run has ended since."""
        if self.schedule is None or self.definition.retries is None:
            return None
        if not record_errors.has_given_up(self.record):
            return None
        return self.schedule.latest(self.record.key, self.record.next_ms - 1)

    def after(self, at_ms: int) -> int:
        """Return the first due time after this time."""
        return OFF_MS if self.schedule is None else self.schedule.after(self.record.key, at_ms)

    def postpone(self, until_ms: int) -> None:
        """Let the next attempt wait, because its shard cannot begin one now."""
        self.ready_ms = until_ms

    @property
    def load(self) -> float:
        """The part of the time in which the job runs. Unlike a measured rate, it has no bursts."""
        if self.schedule is None:  # a shard that has just moved must not look idle
            return min(1.0, self.usual_ms / max(1, self.record.next_ms - self.record.due_ms))
        return min(1.0, self.usual_ms / self.schedule.period_ms)

    # Requests of operators

    def request(self, at_ms: int) -> None:
        """Ask for a run that does not wait for a due time or a retry."""
        self.requested_ms = self.requested_ms or at_ms

    def cancel_request(self) -> None:
        """Undo `request`."""
        self.requested_ms = None

    def advance_if_requested(self, now_ms: int) -> None:
        """Make the job ready if a request waits."""
        if self.requested_ms is not None:
            self.ready_ms = min(self.ready_ms, now_ms)

    def begin(self, now_ms: int) -> int:
        """Return the due time of an attempt that begins now. A run serves the waiting request.

        Programs use the due time as an idempotency key. A requested run therefore repeats one that
        has not succeeded, and otherwise gets a time that no scheduled run has. With the previous
        due time it would do nothing, and with the next it would cancel that run's effect.
        """
        requested_ms, self.is_extra_run = self.requested_ms, False
        if requested_ms is None or self.lookup is not None:
            return self.due_ms(now_ms)
        self.requested_ms = None
        if self.record.next_ms <= now_ms:
            return self.due_ms(now_ms)
        if (abandoned_ms := self.abandoned_due_ms) is not None:
            return abandoned_ms
        self.is_extra_run = True
        is_scheduled_time = self.after(requested_ms - 1) == requested_ms
        return requested_ms + 1 if is_scheduled_time else requested_ms

    # Results

    def succeed(self, due_ms: int, began_ms: int, duration_ms: int) -> None:
        """Record a run that has returned."""
        if self.is_extra_run:
            due_ms, self.ready_ms = self.record.due_ms, self.record.next_ms
        else:
            self.ready_ms = self.after(due_ms)
        self.usual_ms = (self.usual_ms + duration_ms) // 2 if self.record.due_ms else duration_ms
        self.failed, self.has_succeeded = None, True
        self.record = replace(
            self.record,
            next_ms=self.ready_ms,
            due_ms=due_ms,
            began_ms=began_ms,
            duration_ms=duration_ms,
            error_ms=min(self.record.error_ms, began_ms + duration_ms),  # whatever the clock did
        )

    def fail(self, due_ms: int, failure: Failure, jitter: float) -> FailedRuns:
        """Record a failed run or lookup, and plan the next. `jitter` is random, from 0 to 1."""
        error = record_errors.escaped(failure.error)
        now_ms, retries = failure.at_ms, self.definition.retries
        failed = self.failed = self.failed or FailedRuns(now_ms)
        self.ready_ms = min(failed.add(failure, jitter), self.after(now_ms))
        if self.lookup is not None:
            self.lookup.restart()
            self.record = record_errors.with_schedule_error(self.record, error, now_ms)
            return failed
        if self.is_extra_run:  # it is not retried
            self.ready_ms, failed.wait_ms = self.record.next_ms, 0
        elif retries is not None:
            attempt = self._attempt_number(due_ms, retries)
            error, next_ms = record_errors.with_attempt(error, attempt, retries), due_ms
            if attempt > retries:
                next_ms = self.ready_ms = self.after(due_ms)
                failed.wait_ms = 0
            self.record = replace(self.record, next_ms=next_ms)
        self.record = record_errors.with_error(self.record, error, now_ms)
        return failed

    def _attempt_number(self, due_ms: int, retries: int) -> int:
        if due_ms > self.record.next_ms:
            return 1
        if due_ms < self.record.next_ms:  # its retries were used up before
            return retries + 1
        return min(record_errors.failed_attempts(self.record), retries) + 1
