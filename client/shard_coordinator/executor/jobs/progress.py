"""Decides when one job of one shard runs next, and for which due time. It does no I/O.

A run is *owed* once the record's `next_ms` has passed. It stays owed until it succeeds, its retries
are used up, a later due time replaces it, or the job is turned off. So a run that is cut short is
repeated, and a new schedule keeps an owed time even if it has no such due time itself. Times are
Unix milliseconds on the leader's clock.
"""

from typing import Final

from msgspec.structs import replace

from shard_coordinator.executor.jobs import record_errors
from shard_coordinator.executor.jobs.definitions import Job, PerShard
from shard_coordinator.executor.jobs.edits import Edit
from shard_coordinator.executor.jobs.lookups import Lookup
from shard_coordinator.executor.jobs.off_checks import OffCheck
from shard_coordinator.executor.jobs.retries import (
    FailedRuns,
    Failure,
    limited_wait_ms,
    with_jitter,
)
from shard_coordinator.executor.jobs.schedules import MINUTE_MS, Schedule
from shard_coordinator.wire.protocol import JobProgress

CLOCK_SKEW_MS: Final = 60_000  # nodes let an owner replace a due time that is further ahead
OFF_MS: Final = 253_402_300_799_000
"""The next due time of a job that is off. It is the latest time that nodes accept."""


class ShardJob:
    """One job of one shard, while this executor owns the shard.

    | State      | `lookup` | `schedule` | At `ready_ms`                     |
    | Looking up | set      | None       | A schedule's function is called.  |
    | Scheduled  | None     | set        | The job's function is called.     |
    | Off        | None     | None       | Nothing: the time is `OFF_MS`.    |
    """

    __slots__ = (
        "_awaits_restart",
        "definition",
        "edit",
        "failed",
        "has_new_version",
        "has_succeeded",
        "is_edited",
        "is_extra_run",
        "lookup",
        "off_check",
        "ready_ms",
        "record",
        "requested_ms",
        "schedule",
        "started_ms",
        "usual_ms",
    )

    def __init__(
        self, job: Job, key: str, record: JobProgress | None, now_ms: int, edit: Edit | None = None
    ) -> None:
        """Continue from the previous owner's record, if there is one."""
        self.definition: Final = job
        self.started_ms: Final = now_ms  # when the shard started here
        self.has_succeeded = False  # on this executor
        self.record = record or _unplanned_record(key, job.name, now_ms)
        self.usual_ms = self.record.duration_ms
        self.ready_ms = now_ms  # from when the next attempt may begin
        self.failed: FailedRuns | None = None
        self.schedule: Schedule | None = None
        self.lookup: Lookup | None = None
        self.off_check: OffCheck | None = None  # once its own schedule has been read
        self.requested_ms: int | None = None  # of the first request that waits for a run
        self.is_extra_run = False  # the latest run was requested outside the schedule
        self.edit = edit  # until the schedule has been read for good
        self.is_edited = False  # the key got a new version since the last run began
        self.has_new_version = False  # between `note_version` and `follow_version`
        self._awaits_restart = False  # after which the schedule is read once more
        is_new = record is None or _is_unplanned(record, now_ms)
        if isinstance(job.schedule, Schedule):
            self._adopt(job.schedule, now_ms, is_new=is_new)
        else:
            self._look_up(Lookup(job, job.schedule, is_new=is_new), now_ms)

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

    def note_version(self, now_ms: int, *, restarts: bool) -> None:
        """Take note of a new version of the key, also during an attempt."""
        self.has_new_version, self._awaits_restart = True, restarts
        self.is_edited = True
        if self.edit is not None:
            self.edit = Edit(self.edit.first_ms, now_ms)
        elif self.lookup is not None:
            self.edit = Edit(self.started_ms, now_ms)
        elif self.definition.is_per_shard:
            self.edit = Edit(now_ms, now_ms)

    def follow_version(self, now_ms: int) -> None:
        """Between attempts, bring a retry forward, and begin to read the schedule again."""
        self.has_new_version, job = False, self.definition
        if self.edit is None or isinstance(job.schedule, Schedule):
            self.ready_ms = min(self.ready_ms, max(now_ms, self.record.next_ms))
            return
        self._replace_missed(min(self.edit.last_ms, now_ms))
        is_new = self.lookup is not None and self.lookup.is_new
        self._look_up(Lookup(job, job.schedule, is_new=is_new), now_ms)

    @property
    def reads_new_version(self) -> bool:
        """Whether the next attempt belongs to the first lookup after an edit."""
        has_failed = self.failed is not None and self.failed.is_here
        return self.lookup is not None and self.edit is not None and not has_failed

    def _look_up(self, lookup: Lookup, now_ms: int) -> None:
        self.schedule, self.lookup, self.ready_ms = None, lookup, min(self.ready_ms, now_ms)
        if record_errors.is_failing(self.record):
            self.failed = FailedRuns(now_ms, count=1)

    def take_lookup_result(self, value: object, now_ms: int) -> None:
        """Take what a schedule's function has returned. Raises if the schedule is invalid."""
        if (lookup := self.lookup) is None or not lookup.add(value):
            return
        # A due time that has passed during the lookup is not skipped. An edit has its own times.
        at_ms = min(self.started_ms, now_ms) if self.edit is None else now_ms
        self._adopt(lookup.schedule(), at_ms, is_new=lookup.is_new)
        if isinstance(source := self.definition.schedule, PerShard):
            self.off_check = OffCheck(self.definition, source, now_ms)
        if not (self.has_new_version or self._awaits_restart):
            self.edit = None

    def _adopt(self, schedule: Schedule | None, now_ms: int, *, is_new: bool) -> None:
        record = record_errors.without_schedule_error(self.record)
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
            self.failed = FailedRuns(now_ms, count=1, wait_ms=wait_ms)
        self.plan(now_ms)

    @property
    def check_of_next_run(self) -> OffCheck | None:
        """The check that can skip the next attempt. An operator's request always runs."""
        return None if self.schedule is None or self.requested_ms else self.off_check

    def check_time_ms(self, now_ms: int) -> int | None:
        """Return when to check whether the job is off at its coming due time, if at all."""
        if (check := self.check_of_next_run) is None:
            return None
        due_ms = self.record.next_ms if self.record.next_ms > now_ms else self.after(now_ms)
        return check.time_ahead_of(due_ms, now_ms)

    @property
    def runs_back_to_back(self) -> bool:
        """Whether each run lasts until the next is due, so that a check can only delay one."""
        return self.schedule is not None and self.usual_ms >= self.schedule.period_ms

    def skip(self, now_ms: int) -> None:
        """Drop the run that is due, and its failure, because the job has been turned off."""
        next_ms = self.after(max(now_ms, self.record.next_ms))
        self.record = replace(self.record, next_ms=next_ms, error="", error_ms=0)
        self.ready_ms, self.failed = next_ms, None

    def plan(self, now_ms: int) -> None:
        """Fit the record to the schedule and the clock, which may both have changed."""
        record, schedule, key = self.record, self.schedule, self.record.key
        if schedule is None:
            self.ready_ms = OFF_MS if self.is_off else now_ms
            return
        due_ms, credible_ms = record.due_ms, now_ms + 2 * schedule.period_ms + CLOCK_SKEW_MS
        if due_ms > credible_ms:
            due_ms = schedule.latest(key, now_ms)  # it ran under a clock that was far ahead
        edit = self.edit or Edit(now_ms, now_ms)
        since_ms = min(edit.first_ms, now_ms)
        # A clock that is set back must not repeat a due time whose retries were used up.
        if now_ms < record.error_ms <= credible_ms:
            since_ms = record.error_ms
        is_owed = due_ms < record.next_ms <= min(edit.last_ms, now_ms)
        self.record = replace(record, due_ms=due_ms)
        if not is_owed:
            self._set_next(schedule.after(key, max(due_ms, min(since_ms, record.next_ms - 1))))
        self.ready_ms = self.record.next_ms
        if not due_ms:  # a first run is not late for the time before its shard arrived
            self.ready_ms = max(self.ready_ms, min(self.started_ms, now_ms))

    def _set_next(self, next_ms: int) -> None:
        """Another due time has its own attempts."""
        if next_ms != self.record.next_ms:
            error = record_errors.without_attempt(self.record.error)
            self.record = replace(self.record, next_ms=next_ms, error=error)

    def _replace_missed(self, at_ms: int) -> int:
        """Owe only the latest due time up to `at_ms`, which a later schedule could not compute."""
        self._set_next(self.due_ms(at_ms))
        return self.record.next_ms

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
        due_ms = self.schedule.latest(self.record.key, self.record.next_ms - 1)
        return due_ms if due_ms > self.record.due_ms else None  # or the schedule has changed

    def after(self, at_ms: int) -> int:
        """Return the first due time after this time."""
        return OFF_MS if self.schedule is None else self.schedule.after(self.record.key, at_ms)

    def _is_due_time(self, at_ms: int) -> bool:
        return self.after(at_ms - 1) == at_ms

    def last_retry_waits_until(self, worked_ms: int, now_ms: int) -> int | None:
        """Return the end of the wait, if the next attempt would use up the retries too early.

        A move brings a retry forward. During an outage, that would spend the last one, whose long
        wait is meant to outlast it. So the last comes early only after a request or an edit, or if
        the job has succeeded on this executor since the run was due, most recently at `worked_ms`.
        """
        record, retries = self.record, self.definition.retries
        if not retries or self.schedule is None or self.requested_ms or self.is_edited:
            return None
        if record_errors.failed_attempts(record) < retries or worked_ms >= record.next_ms:
            return None
        wait_ms = with_jitter(limited_wait_ms(retries, retries, self.schedule.period_ms), 1.0)
        until_ms = min(record.error_ms + wait_ms, self.after(record.next_ms))
        return until_ms if record.error_ms - CLOCK_SKEW_MS <= now_ms < until_ms else None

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
        if self.lookup is not None:
            return self.record.next_ms
        # A restart that is still to come must not plan this run again.
        self.requested_ms = self.edit = None
        self.is_edited = False
        if requested_ms is None or self.record.next_ms <= now_ms:
            return self._replace_missed(now_ms)
        if (abandoned_ms := self.abandoned_due_ms) is not None:
            return abandoned_ms
        self.is_extra_run = True
        return requested_ms + 1 if self._is_due_time(requested_ms) else requested_ms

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

    def cut_short(self, due_ms: int) -> None:
        """Record a run that a stop has interrupted.

        A requested run is not owed as a rule. But if it has kept the job from reading an edit, only
        an owed run lets the next owner make up for the new schedule's due times since then.
        """
        if self.edit is not None:
            self._set_next(min(due_ms, self.record.next_ms))

    def fail(self, due_ms: int, failure: Failure, jitter: float) -> FailedRuns:
        """Record a failed run or lookup, and plan the next. `jitter` is random, from 0 to 1."""
        error = record_errors.escaped(failure.error)
        now_ms, retries = failure.at_ms, self.definition.retries
        failed = self.failed = self.failed or FailedRuns(now_ms)
        failed.add(failure)
        if self.lookup is not None:
            self.lookup.restart()
            self.ready_ms = now_ms + with_jitter(failed.wait_ms, jitter)
            self.record = record_errors.with_schedule_error(self.record, error, now_ms)
            return failed
        is_retried = not self.is_extra_run
        if is_retried and retries is not None and self.schedule is not None:
            attempt = self._attempt_number(due_ms, retries)
            is_retried = attempt <= retries
            if is_retried:
                wait_ms = limited_wait_ms(attempt, retries, self.schedule.period_ms)
                is_replaced = self.after(due_ms) <= now_ms  # the next run is then no retry
                failed.wait_ms = 0 if is_replaced else wait_ms
            else:
                self._set_next(self.after(due_ms))
            # After the last attempt, the count tells `abandoned_due_ms` to consult the schedule.
            if is_retried or self._is_due_time(due_ms):
                error = record_errors.with_attempt(error, attempt, retries)
        if is_retried:
            self.ready_ms = min(now_ms + with_jitter(failed.wait_ms, jitter), self.after(now_ms))
        else:
            self.ready_ms, failed.wait_ms = self.record.next_ms, 0
        self.record = record_errors.with_error(self.record, error, now_ms)
        return failed

    def _attempt_number(self, due_ms: int, retries: int) -> int:
        if due_ms < self.record.next_ms:  # its retries were used up before
            return retries + 1
        return min(record_errors.failed_attempts(self.record), retries) + 1


def _unplanned_record(key: str, job: str, started_ms: int) -> JobProgress:
    """Return a new shard's record. Until its schedule is known, `next_ms` marks its first start.

    The record is stored if the lookup fails. Its time is never a full minute, so that the next
    owner can tell it from a cron job's first due time, which may be owed. An `every` job needs no
    such distinction, because it runs at once in both cases.
    """
    next_ms = started_ms + 1
    return JobProgress(key, job, next_ms if next_ms % MINUTE_MS else started_ms)


def _is_unplanned(record: JobProgress, now_ms: int) -> bool:
    has_run = record.due_ms or record_errors.without_schedule_error(record).error
    if has_run or not record_errors.has_schedule_error(record):
        return False
    return record.next_ms <= now_ms and record.next_ms % MINUTE_MS != 0
