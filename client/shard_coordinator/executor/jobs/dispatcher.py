"""Begins runs when they are due and a slot is free, and records how they end."""

import logging
import math
import random
from collections.abc import Mapping
from functools import partial
from typing import Final

from shard_coordinator._support.alarm import Alarm
from shard_coordinator._support.user_code.callbacks import cancel_tasks, error_text
from shard_coordinator._support.user_code.pacing import Pacer
from shard_coordinator._support.user_code.redaction import redacted
from shard_coordinator.executor.jobs.attempts import Attempt, JobThreads
from shard_coordinator.executor.jobs.failure_reports import FailureReports
from shard_coordinator.executor.jobs.load import JobLoad
from shard_coordinator.executor.jobs.progress import CLOCK_SKEW_MS, ShardJob
from shard_coordinator.executor.jobs.records import JobRecords
from shard_coordinator.executor.jobs.run_queue import RunQueue
from shard_coordinator.executor.jobs.schedules import MINUTE_MS
from shard_coordinator.executor.jobs.tenants import Tenant
from shard_coordinator.executor.shards.failures import fence_epoch
from shard_coordinator.load import LoadRecorder
from shard_coordinator.shard import Shard

_log: Final = logging.getLogger("client.jobs")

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
        failures: FailureReports,
        load: JobLoad,
        pacer: Pacer,
        recorder: LoadRecorder | None,
        rng: random.Random,
    ) -> None:
        self._tenants, self._queue, self._records = tenants, queue, records
        self._failures, self._load = failures, load
        self._pacer, self._recorder, self._rng = pacer, recorder, rng
        self._threads: Final = JobThreads()
        self._running: Final[dict[ShardJob, Attempt]] = {}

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
        """The runs that have a slot."""
        return self._running

    def add(self, job: ShardJob) -> None:
        """Queue a job that is not running, or follow a change of its time."""
        self._queue.put(job)
        self._alarm.wake()

    def remove(self, job: ShardJob) -> None:
        """Begin no more runs of a job whose shard has stopped."""
        self._queue.discard(job)

    def begin_due_runs(self) -> None:
        """Fill the free slots, and set the timer for the next run."""
        now_ms = self._records.now_ms()
        while (job := self._queue.next_beside(self._running, now_ms)) and job.ready_ms <= now_ms:
            run = self._tenants[job.record.key].run
            if run.admits_jobs and not self._records.awaits_first(job.record):
                self._queue.discard(job)
                self._begin(job, run.handle, now_ms)
            else:
                job.postpone(now_ms + _POSTPONE_MS)
                self._queue.put(job)
        self._alarm.set(math.inf if job is None else (job.ready_ms - now_ms) / 1000)

    def _begin(self, job: ShardJob, shard: Shard, now_ms: int) -> None:
        attempt = Attempt(job.definition, shard, job.due_ms(now_ms), now_ms, self._load.slots)
        self._running[job] = attempt
        shard.activity.begin(attempt)
        attempt.start(self._threads, self._pacer, self._recorder, partial(self._fail, job))
        attempt.task.add_done_callback(lambda _: self._end(job))

    def _fail(self, job: ShardJob, error: BaseException) -> None:
        attempt, now_ms, before = self._running[job], self._records.now_ms(), job.record
        text = "".join(char if char.isprintable() else " " for char in redacted(error_text(error)))
        failed = job.fail(text, now_ms, attempt.duration_ms, self._rng.random(), fence_epoch(error))
        self._failures.update(job)
        if failed.count == 1 or _is_another_minute(before.error_ms, now_ms):
            self._records.write(job.record)
        is_repeat = failed.count > 1 and text == before.error
        _log.error(
            "job_failed job=%s shard=%r namespace=%s failures=%d retry_in_s=%.1f error=%r",
            job.definition.name,
            attempt.shard.key,
            attempt.shard.namespace,
            failed.count,
            (job.ready_ms - now_ms) / 1000,
            text,
            exc_info=None if is_repeat else error,
        )

    def _end(self, job: ShardJob) -> None:
        attempt, before = self._running.pop(job), job.record
        if attempt.has_succeeded:
            job.succeed(attempt.due_ms, attempt.began_ms, attempt.duration_ms)
            self._failures.update(job)
            if job.definition.is_stored or _is_another_minute(before.due_ms, attempt.due_ms):
                self._records.write(job.record)
        if attempt.began_ms > (now_ms := self._records.now_ms()) + CLOCK_SKEW_MS:
            job.plan(now_ms)  # the clock was set back during the run
        attempt.shard.activity.end(attempt)
        if (tenant := self._tenants.get(attempt.shard.key)) is not None:
            self._queue.put(job)
            self._load.estimate(tenant)
            self.begin_due_runs()

    def idle_ms(self) -> float:
        """Return for how long nothing will happen."""
        if self._running or self._records.is_busy:
            return 0
        now_ms = self._records.now_ms()
        job = self._queue.next_beside(self._running, now_ms)
        return math.inf if job is None else max(0, job.ready_ms - now_ms)

    def late_s(self) -> float:
        """Return how long the most overdue run has waited, for a slot or for the run before."""
        times_ms = [job.after(attempt.due_ms) for job, attempt in self._running.items()]
        times_ms += self._queue.first_times_ms()
        return max(0.0, self._records.now_ms() - min(times_ms, default=math.inf)) / 1000

    def backlog(self) -> int:
        """Return the number of runs that have waited for too long."""
        now_ms = self._records.now_ms()
        return sum(
            now_ms - job.ready_ms > _BACKLOG_RATIO * job.definition.schedule.period_ms
            for job in self._queue.overdue(now_ms)
        )


def _is_another_minute(before_ms: int, after_ms: int) -> bool:
    """Limits the writes that only inform operators."""
    return before_ms // MINUTE_MS != after_ms // MINUTE_MS
