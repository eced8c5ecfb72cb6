"""Begins runs when they are due and a slot is free."""

import math
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC
from functools import partial
from typing import Final

from shard_coordinator._support.alarm import Alarm
from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator._support.user_code.pacing import Pacer
from shard_coordinator._support.user_code.reused_threads import ReusedThreads
from shard_coordinator.executor.jobs.attempts import Attempt, Check
from shard_coordinator.executor.jobs.check_queue import CheckQueue
from shard_coordinator.executor.jobs.load import JobLoad
from shard_coordinator.executor.jobs.off_checks import OffCheck
from shard_coordinator.executor.jobs.progress import ShardJob
from shard_coordinator.executor.jobs.records import JobRecords
from shard_coordinator.executor.jobs.results import Results
from shard_coordinator.executor.jobs.run_queue import RunQueue
from shard_coordinator.executor.jobs.tenants import Tenant
from shard_coordinator.executor.shards.shard_run import ShardRun
from shard_coordinator.ownership.load import LoadRecorder

_POSTPONE_MS: Final = 1_000  # while a shard is about to move, restarts, or lacks a first record
_BACKLOG_RATIO: Final = 0.1  # of its period; a run that has waited less is only part of a burst


class Dispatcher:
    """The runs of one executor. A job is either queued or running, so its runs never overlap."""

    def __init__(
        self,
        tenants: Mapping[str, Tenant],
        queue: RunQueue,
        records: JobRecords,
        *,
        results: Results,
        load: JobLoad,
        pacer: Pacer,
        recorder: LoadRecorder | None,
        on_begin: Callable[[Attempt], object],
    ) -> None:
        self._tenants, self._queue, self._records = tenants, queue, records
        self._results, self._load = results, load
        self._pacer, self._recorder = pacer, recorder
        self._on_begin: Final = on_begin
        self._threads: Final = ReusedThreads()
        self._running: Final[dict[ShardJob, Attempt]] = {}
        self._with_slot: Final[set[ShardJob]] = set()  # all but those whose save is overdue
        self._checks: Final = CheckQueue()
        self._check_slots: Final = max(1, load.slots // 2)  # the others are for runs that come due
        self._hung_checks: set[OffCheck] = set()  # their threads may still hold a connection

    def open(self) -> None:
        """Use the running event loop."""
        self._alarm = Alarm(self.begin_due_runs)

    async def close(self) -> None:
        """Undo `open`, and cancel the runs."""
        self._alarm.set(math.inf)
        await cancel_tasks(attempt.task for attempt in self._running.values())
        self._threads.close()

    @property
    def running(self) -> Mapping[ShardJob, Attempt]:
        """The runs that have begun and not ended."""
        return self._running

    def add(self, job: ShardJob) -> None:
        """Queue a job that is not running, or follow a change of its time."""
        self._enqueue(job)
        self._alarm.wake()

    def _enqueue(self, job: ShardJob) -> None:
        if job.has_new_version:
            self._results.record_version(job)
        now_ms = self._records.now_ms()
        job.advance_if_requested(now_ms)
        self._put(job, now_ms)

    def _put(self, job: ShardJob, now_ms: int) -> None:
        self._queue.put(job)
        self._checks.put(job, now_ms)

    def remove(self, job: ShardJob) -> None:
        """Begin nothing for a job that is running, or whose shard has stopped."""
        self._queue.discard(job)
        self._checks.discard(job)

    def begin_due_runs(self) -> None:
        """Fill the free slots, and set the timer for the next run."""
        now_ms = self._records.now_ms()
        while (job := self._queue.next_beside(self._with_slot, now_ms)) and job.ready_ms <= now_ms:
            run = self._tenants[job.record.key].run
            until_ms = self._results.last_retry_waits_until(job, now_ms)
            if until_ms is None and self._may_begin(job, run):
                self._begin_or_skip(job, run, now_ms)
            else:
                job.postpone(until_ms or now_ms + _POSTPONE_MS)
                self._queue.put(job)
        next_ms = min(math.inf if job is None else job.ready_ms, self._begin_due_checks(now_ms))
        self._alarm.set((next_ms - now_ms) / 1000)

    def _begin_due_checks(self, now_ms: int) -> float:
        """Give checks the slots that no run needs. Return when to try again, if no attempt ends."""
        while (first := self._checks.first()) is not None:
            at_ms, job = first
            if at_ms > now_ms:
                return at_ms
            if not self._has_slot_for_check(now_ms):
                break
            self._checks.discard(job)
            run = self._tenants[job.record.key].run
            self._hung_checks = {check for check in self._hung_checks if check.is_calling}
            if len(self._hung_checks) < self._check_slots and self._may_begin(job, run):
                self._begin_check(job, run, now_ms)
        return math.inf

    def _has_slot_for_check(self, now_ms: int) -> bool:
        if len(self._with_slot) >= self._load.slots or any(self._queue.overdue(now_ms)):
            return False
        return sum(isinstance(one, Check) for one in self._running.values()) < self._check_slots

    def _may_begin(self, job: ShardJob, run: ShardRun) -> bool:
        if job.reads_new_version:
            # Also while a stop waits for work: the next owner learns of due times from the record.
            return run.is_serving and run.handle.may_act() and not run.handle.activity.is_stopping
        return run.admits_jobs and not self._records.awaits_first(job.record)

    def _begin_or_skip(self, job: ShardJob, run: ShardRun, now_ms: int) -> None:
        check, due_ms = job.check_of_next_run, job.due_ms(now_ms)
        was_off = check is not None and check.was_off_before(due_ms)
        if (was_off or job.runs_back_to_back) and self._begin_check(job, run, now_ms):
            if not job.definition.wakes:
                run.handle.activity.touch()  # as the run would
        elif check is not None and was_off:
            if until_ms := check.holds_run_until(due_ms, job.after(now_ms), now_ms):
                job.postpone(until_ms)
            else:
                self._results.record_skip(job)
            self._put(job, now_ms)
        else:
            self._begin(job, run, now_ms)

    def _begin_check(self, job: ShardJob, run: ShardRun, now_ms: int) -> bool:
        """Return whether a check has begun."""
        if (check := job.check_of_next_run) is None or (call := check.due_call(now_ms)) is None:
            return False
        attempt = Check(call, run, job.record.next_ms, now_ms, self._load.slots, zone=UTC)
        on_end = partial(self._end_check, check, attempt)
        self._start(job, attempt, partial(check.log_error, run.handle), on_end)
        return True

    def _begin(self, job: ShardJob, run: ShardRun, now_ms: int) -> None:
        definition = job.definition if job.lookup is None else job.lookup.next_call()
        zone = UTC if job.schedule is None else job.schedule.zone
        attempt = Attempt(definition, run, job.begin(now_ms), now_ms, self._load.slots, zone=zone)
        self._results.record_begin(job, attempt)
        self._on_begin(attempt)
        on_end = partial(self._results.record_end, job, attempt)
        self._start(job, attempt, partial(self._fail, job), on_end)

    def _start(
        self,
        job: ShardJob,
        attempt: Attempt,
        on_failure: Callable[[BaseException], object],
        on_end: Callable[[], object],
    ) -> None:
        self.remove(job)
        self._running[job] = attempt
        self._with_slot.add(job)
        attempt.shard.activity.begin(attempt)
        release_slot = partial(self._release_slot, job)
        attempt.start(self._threads, self._pacer, self._recorder, on_failure, release_slot)
        attempt.task.add_done_callback(lambda _: self._end(job, on_end))

    def _end_check(self, check: OffCheck, attempt: Check) -> None:
        check.take_result(attempt, self._records.now_ms())
        if check.is_calling:
            self._hung_checks.add(check)

    def _fail(self, job: ShardJob, error: BaseException) -> None:
        self._results.record_error(job, self._running[job], error)

    def _release_slot(self, job: ShardJob) -> None:
        self._with_slot.discard(job)
        self.begin_due_runs()

    def _end(self, job: ShardJob, record: Callable[[], object]) -> None:
        self._with_slot.discard(job)
        attempt = self._running.pop(job)
        record()
        if attempt.shard.activity.waking_run is attempt:
            attempt.shard.activity.waking_run = None
        if not (job.definition.wakes or isinstance(attempt, Check)):
            attempt.shard.activity.touch()
        attempt.shard.activity.end_save(attempt)
        if (tenant := self._tenants.get(attempt.shard.key)) is not None:
            self._enqueue(job)
            self._load.estimate(tenant)
            self.begin_due_runs()

    def idle_ms(self) -> float:
        """Return for how long nothing will happen."""
        if self._running or self._records.is_busy:
            return 0
        now_ms = self._records.now_ms()
        job = self._queue.next_beside(self._running, now_ms)
        check_ms, _ = self._checks.first() or (math.inf, None)
        return max(0, min(check_ms, math.inf if job is None else job.ready_ms) - now_ms)

    def late(self) -> Iterator[ShardJob]:
        """Yield the jobs that have waited for a slot for a second or more, except retries."""
        return self._queue.overdue(self._records.now_ms() - 1000)

    def waiting_since(self, until_ms: int) -> Iterator[tuple[ShardJob, int]]:
        """Yield each job that was late by that time, with the start of its wait."""
        for job, attempt in self._running.items():
            if (from_ms := _late_from_ms(job, attempt)) <= until_ms:
                yield job, from_ms
        for job in self._queue.overdue(until_ms):
            yield job, job.ready_ms

    def late_s(self) -> float:
        """Return how long the most overdue run has waited, for a slot, a run or its schedule."""
        times_ms = [_late_from_ms(job, attempt) for job, attempt in self._running.items()]
        times_ms += self._queue.first_times_ms()
        return max(0.0, self._records.now_ms() - min(times_ms, default=math.inf)) / 1000

    def backlog(self) -> int:
        """Return the number of runs that have waited for too long."""
        now_ms = self._records.now_ms()
        return sum(
            now_ms - job.ready_ms > _BACKLOG_RATIO * job.schedule.period_ms
            for job in self._queue.overdue(now_ms)
            if job.schedule is not None
        )


def _late_from_ms(job: ShardJob, attempt: Attempt) -> int:
    """Return from when an attempt delays its job's next run."""
    return job.after(attempt.due_ms) if job.lookup is None else attempt.began_ms
