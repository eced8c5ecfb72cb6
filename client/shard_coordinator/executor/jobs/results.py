"""Applies the result of a run or a lookup to its job, and writes, logs and counts it."""

import logging
import random
from collections import defaultdict
from typing import Final

from shard_coordinator._support.user_code.error_text import error_text
from shard_coordinator._support.user_code.redaction import redacted
from shard_coordinator.executor.jobs.attempts import Attempt
from shard_coordinator.executor.jobs.failure_reports import FailureReports
from shard_coordinator.executor.jobs.metrics import RunCounts
from shard_coordinator.executor.jobs.progress import CLOCK_SKEW_MS, ShardJob
from shard_coordinator.executor.jobs.records import JobRecords
from shard_coordinator.executor.jobs.requested_runs import RequestedRuns
from shard_coordinator.executor.jobs.retries import Failure
from shard_coordinator.executor.jobs.schedules import MINUTE_MS
from shard_coordinator.executor.shards.failures import fence_epoch
from shard_coordinator.wire.protocol import JobProgress

_log: Final = logging.getLogger("shard_coordinator.jobs")


class Results:
    """Follows the attempts of one executor."""

    def __init__(
        self,
        records: JobRecords,
        failures: FailureReports,
        requests: RequestedRuns,
        rng: random.Random,
    ) -> None:
        self._records, self._failures, self._rng = records, failures, rng
        self._requests = requests
        self.counts: Final = defaultdict[str, RunCounts](RunCounts)  # by job, without lookups

    def record_plan(self, job: ShardJob, before: JobProgress | None) -> None:
        """Follow a job that has arrived with this record, or whose lookup has advanced."""
        self._failures.record_plan(job)
        if job.lookup is not None or job.record == before:
            return
        # Without the record, an owner that starts after this due time would wait for the next.
        if job.record.next_ms > job.started_ms:
            self._records.write_first(job.record)
        else:
            self._records.write(job.record)

    def record_version(self, job: ShardJob) -> None:
        """Let a job that is not running follow a new version of its key."""
        now_ms, was_frequent = self._records.now_ms(), job.is_frequent
        job.follow_version(now_ms)
        # The stored record may lack the latest run or the owed time, of a schedule that now ends.
        may_be_behind = was_frequent or job.record.next_ms <= now_ms
        if job.lookup is not None and job.has_record and may_be_behind:
            self._records.write(job.record)

    def last_retry_waits_until(self, job: ShardJob, now_ms: int) -> int | None:
        """Ask the job, given the results of the other shards."""
        return job.last_retry_waits_until(self._failures.worked_ms(job), now_ms)

    def record_skip(self, job: ShardJob) -> None:
        """Follow a due time at which the job was off."""
        was_failing = job.failed is not None
        job.skip(self._records.now_ms())
        self._failures.record_plan(job)
        if was_failing or not job.is_frequent:
            self._records.write(job.record)

    def record_begin(self, job: ShardJob, attempt: Attempt) -> None:
        """Follow an attempt that begins."""
        self._requests.record_begin(job, attempt)
        if job.lookup is None:
            self.counts[job.record.job] = self.counts[job.record.job].with_run()

    def record_error(self, job: ShardJob, attempt: Attempt, error: BaseException) -> None:
        """Follow an error or a timeout. Only an attempt's first counts as a failure."""
        now_ms, failed = self._records.now_ms(), job.failed
        text = "".join(char if char.isprintable() else " " for char in redacted(error_text(error)))
        is_repeat = failed is not None and failed.error == text
        if failed is None or attempt.error_count <= 1:
            before, failure = (
                job.record,
                Failure(text, now_ms, attempt.duration_ms, fence_epoch(error)),
            )
            was_failing_here = failed is not None and failed.is_here
            failed = job.fail(attempt.due_ms, failure, self._rng.random())
            self._failures.record_failure(job, failure.duration_ms)
            if job.lookup is None:
                self.counts[job.record.job] = self.counts[job.record.job].with_failure()
            counts_attempts = job.definition.retries is not None and not job.is_frequent
            if (
                counts_attempts
                or not was_failing_here
                or _is_another_minute(before.error_ms, now_ms)
            ):
                self._records.write(job.record)
        self._requests.record_error(job, attempt)
        name, shard = job.definition.name, attempt.shard
        _log.error(
            "job_failed job=%s shard=%r namespace=%s failures=%d retry_in_s=%.1f error=%r",
            name,
            shard.key,
            shard.namespace,
            failed.count,
            max(0, job.ready_ms - now_ms) / 1000,
            job.record.error if attempt.error_count <= 1 else text,
            exc_info=None if is_repeat else error,
            # `logging` raises if the application's record factory has set the same attribute.
            extra={"shard_coordinator.job": name, "shard_coordinator.shard": shard.key},
        )

    def record_end(self, job: ShardJob, attempt: Attempt) -> None:
        """Follow an attempt that has succeeded, failed or been cut short."""
        if job.lookup is None:
            self._end_run(job, attempt)
        elif attempt.has_succeeded and not attempt.error_count:
            self._end_lookup(job, attempt)
        self._requests.record_end(job, attempt)
        if attempt.began_ms > (now_ms := self._records.now_ms()) + CLOCK_SKEW_MS:
            job.plan(now_ms)  # the clock was set back during the run

    def _end_run(self, job: ShardJob, attempt: Attempt) -> None:
        before, was_failing = job.record, job.failed is not None
        self.counts[before.job] = self.counts[before.job].with_duration(attempt.duration_ms / 1000)
        if not attempt.has_succeeded:
            if not attempt.error_count:
                job.cut_short(attempt.due_ms)
            return
        job.succeed(attempt.due_ms, attempt.began_ms, attempt.duration_ms)
        self._failures.record_success(job)
        if was_failing or not job.is_frequent or _is_another_minute(before.due_ms, attempt.due_ms):
            self._records.write(job.record)

    def _end_lookup(self, job: ShardJob, attempt: Attempt) -> None:
        before = job.record if job.has_record else None
        try:
            job.take_lookup_result(attempt.result, self._records.now_ms())
        except Exception as error:  # noqa: BLE001 - the value comes from user code
            self.record_error(job, attempt, error)
        else:
            self.record_plan(job, before)


def _is_another_minute(before_ms: int, after_ms: int) -> bool:
    """Limits the writes that only inform operators."""
    return before_ms // MINUTE_MS != after_ms // MINUTE_MS
