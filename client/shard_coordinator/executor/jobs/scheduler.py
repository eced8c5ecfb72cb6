"""Runs an executor's jobs for the shards that it serves.

A shard's jobs begin after its records were read, and its stop ends after they were written. The
next owner therefore knows of every run. An idle shard has no task, thread or timer.
"""

import asyncio
import logging
import math
import random
import weakref
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

from shard_coordinator._support.alarm import Alarm
from shard_coordinator._support.user_code.callbacks import cancel_tasks, error_text
from shard_coordinator._support.user_code.redaction import redacted
from shard_coordinator.executor.components import Components
from shard_coordinator.executor.jobs.attempts import Attempt, JobThreads
from shard_coordinator.executor.jobs.definitions import Job
from shard_coordinator.executor.jobs.progress import CLOCK_SKEW_MS, ShardJob
from shard_coordinator.executor.jobs.records import JobRecords
from shard_coordinator.executor.jobs.run_queue import RunQueue
from shard_coordinator.executor.jobs.schedules import MINUTE_MS
from shard_coordinator.executor.session.profile import ExecutorProfile
from shard_coordinator.executor.shards.failures import ERRORS_MAX, fence_epoch
from shard_coordinator.executor.shards.shard_run import ShardRun
from shard_coordinator.load import LoadRecorder
from shard_coordinator.protocol import Failures, JobProgress
from shard_coordinator.shard import Shard

_log: Final = logging.getLogger("client.jobs")

# Each run may hold a connection. Nine executors then fit in PostgreSQL's default of 100.
CONCURRENT_JOBS_MAX: Final = 10
_JOBS_MAX: Final = 32  # nodes accept no more
_POSTPONE_MS: Final = 1_000  # while a shard is about to move, restarts, or lacks a first record
_LEASE_MARGIN_S: Final = 0.1
_LAST_WRITE_S: Final = 2.0
_BACKLOG_RATIO: Final = 0.1  # of its period; a run that has waited less is only part of a burst
_LOAD_MIN: Final = 0.001  # lighter shards count as equal, so that noise moves none

_endpoints: Final = weakref.WeakKeyDictionary["Scheduler", Sequence[str]]()


def schedulers_of(endpoint: str) -> list["Scheduler"]:
    """Return this process's running schedulers that use the endpoint, for `LocalCluster`."""
    return [scheduler for scheduler, endpoints in _endpoints.items() if endpoint in endpoints]


class _Tenant(NamedTuple):
    run: ShardRun
    jobs: list[ShardJob]  # empty until the records have arrived


class Scheduler:
    """The jobs of one executor. Except for `register`, use it on the executor's event loop."""

    def __init__(
        self,
        profile: ExecutorProfile,
        components: Components,
        recorder: LoadRecorder | None,
        *,
        slots: int,
        clock: Callable[[], float],
        rng: random.Random,
    ) -> None:
        if not isinstance(slots, int) or slots < 1:
            raise ValueError(f"max_concurrent_jobs must be an integer of 1 or more, got {slots!r}")
        self.namespace: Final = profile.namespace
        self.jobs: Final[dict[str, Job]] = {}
        self._components, self._recorder = components, recorder
        self._slots, self._clock, self._rng = slots, clock, rng
        self._records: Final = JobRecords(profile, components, self, clock, rng)
        self._threads: Final = JobThreads()
        self._queue: Final = RunQueue(slots, self.jobs)
        self._tenants: Final[dict[str, _Tenant]] = {}
        self._running: Final[dict[ShardJob, Attempt]] = {}
        self._failing: Final[dict[ShardJob, None]] = {}  # in the order of their last failures
        self._cluster_id = ""

    def register(self, job: Job) -> None:
        """Add a job, before `attach`."""
        if job.name in self.jobs:
            raise ValueError(
                f"two jobs are named {job.name!r}; give each schedule a function with its own name"
            )
        if len(self.jobs) == _JOBS_MAX:
            raise ValueError(f"job {job.name!r}: an executor can have at most {_JOBS_MAX} jobs")
        self.jobs[job.name] = job

    def attach(self) -> None:
        """Take part in the shards' starts and stops, and in the heartbeats."""
        runner, heartbeats = self._components.runner, self._components.heartbeats
        self._alarm = Alarm(self._begin_due_runs)
        _endpoints[self] = self._components.connection.endpoints
        runner.jobs = self
        runner.failures.is_in_use, runner.failures.of_jobs = True, self._failures
        heartbeats.runs_tasks, heartbeats.monitor.job_backlog = True, self._on_heartbeat

    async def run(self) -> None:
        """Exchange records with the coordinator until cancelled."""
        await self._records.run([job.name for job in self.jobs.values() if job.is_stored])

    async def write_last_records(self) -> None:
        """At the exit, try once more to write the records that outlasted their shard's lease."""
        keys, deadline = self._records.unwritten_keys(), self._clock() + _LAST_WRITE_S
        while keys and (left_s := deadline - self._clock()) > 0.0:
            await self._records.write_now(left_s)
        if keys:
            hint = "the coordinator was not reached, so their last runs may be repeated"
            _log.warning("job_runs_not_recorded shards=%d hint=%s", len(keys), hint)

    async def close(self) -> None:
        """Cancel the runs for whose end there was no time."""
        for key in list(self._tenants):
            self._forget(key)
        if _endpoints.pop(self, None) is not None:
            self._alarm.set(math.inf)
        await cancel_tasks(attempt.task for attempt in self._running.values())
        self._threads.close()

    # A shard's life

    def start(self, run: ShardRun) -> None:
        """Read the records of a shard that has started."""
        self._follow_cluster()
        self._tenants[run.key] = _Tenant(run, [])
        self._records.read(run.handle)

    def resume(self, shard: Shard, records: dict[str, JobProgress], started_ms: int) -> None:
        """Plan a shard's jobs, given their records by name."""
        tenant = self._tenants[shard.key]
        for name, definition in self.jobs.items():
            job = ShardJob(definition, shard.key, records.get(name), started_ms)
            tenant.jobs.append(job)
            self._queue.put(job)
            if job.failed is not None:
                self._failing[job] = None
            if job.record == records.get(name):
                continue
            # Without the record, an owner that starts after this due time would wait for the next.
            if job.record.next_ms > started_ms:
                self._records.write_first(job.record)
            else:
                self._records.write(job.record)
        self._estimate_load(tenant)
        self._alarm.wake()

    async def stop(self, shard: Shard) -> None:
        """Wait for a stopping shard's runs to end, and then for their records while it has time."""
        if (tenant := self._tenants.get(shard.key)) is None:
            return
        self._records.cancel_read(shard)
        if tasks := [self._running[job].task for job in tenant.jobs if job in self._running]:
            await asyncio.wait(tasks)
        self._follow_cluster()
        self._forget(shard.key)
        for job in tenant.jobs:
            if not job.job.is_stored:
                self._records.write(job.record)
        while shard.key in self._records.unwritten_keys() and shard.lease_left_s > _LEASE_MARGIN_S:
            await self._records.write_now(shard.lease_left_s - _LEASE_MARGIN_S / 2)

    def _forget(self, key: str) -> None:
        for job in self._tenants.pop(key).jobs:
            self._queue.discard(job)
            self._failing.pop(job, None)

    # Changes of the coordinator

    def _all_jobs(self) -> Iterator[ShardJob]:
        return (job for tenant in self._tenants.values() for job in tenant.jobs)

    def _follow_cluster(self) -> None:
        """Give all records to a cluster that has lost its state, or returned to an older one."""
        cursor = self._components.runner.reconciler.cursor
        if cursor is not None and cursor.cluster_id != self._cluster_id:
            self._cluster_id = cursor.cluster_id
            for job in self._all_jobs():
                self._records.write(job.record)

    def follow_clock(self, step_ms: float) -> None:
        """Handle a response, in which the leader's clock has stepped by so much."""
        for job in self._all_jobs() if step_ms < -CLOCK_SKEW_MS else ():
            if job not in self._running:
                job.plan(self._records.now_ms())
                self._queue.put(job)
        self._begin_due_runs()  # the event loop's timers drift, and pause while the machine sleeps

    # Runs

    def _begin_due_runs(self) -> None:
        now_ms = self._records.now_ms()
        while (job := self._queue.next_beside(self._running, now_ms)) and job.ready_ms <= now_ms:
            run = self._tenants[job.record.key].run
            if run.admits_jobs and not self._records.awaits_first(job.record):
                self._queue.discard(job)
                self._begin(job, run.handle, now_ms)
            else:
                job.ready_ms = now_ms + _POSTPONE_MS
                self._queue.put(job)
        self._alarm.set(math.inf if job is None else (job.ready_ms - now_ms) / 1000)

    def _begin(self, job: ShardJob, shard: Shard, now_ms: int) -> None:
        attempt = self._running[job] = Attempt(job.job, shard, job.due_ms(now_ms), now_ms)
        shard.activity.begin(attempt)
        pacer = self._components.runner.pacer
        attempt.start(self._threads, pacer, self._recorder, partial(self._fail, job))
        attempt.task.add_done_callback(lambda _: self._end(job))

    def _fail(self, job: ShardJob, error: BaseException) -> None:
        attempt, now_ms, before = self._running[job], self._records.now_ms(), job.record
        text = "".join(char if char.isprintable() else " " for char in redacted(error_text(error)))
        failed = job.fail(text, now_ms, attempt.duration_ms, self._rng.random())
        failed.fence_epoch = fence_epoch(error)
        self._failing.pop(job, None)
        self._failing[job] = None
        if failed.count == 1 or _is_another_minute(before.error_ms, now_ms):
            self._records.write(job.record)
        is_repeat = failed.count > 1 and text == before.error
        _log.error(
            "job_failed job=%s shard=%r namespace=%s failures=%d retry_in_s=%.1f error=%r",
            job.job.name,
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
            self._failing.pop(job, None)
            if job.job.is_stored or _is_another_minute(before.due_ms, attempt.due_ms):
                self._records.write(job.record)
        if attempt.began_ms > (now_ms := self._records.now_ms()) + CLOCK_SKEW_MS:
            job.plan(now_ms)  # the clock was set back during the run
        attempt.shard.activity.end(attempt)
        if (tenant := self._tenants.get(attempt.shard.key)) is not None:
            self._queue.put(job)
            self._estimate_load(tenant)
            self._begin_due_runs()

    # Skipping time in a test

    @property
    def shard_count(self) -> int:
        """The number of shards that have started."""
        return len(self._tenants)

    def idle_ms(self) -> float:
        """Return for how long nothing will happen."""
        if self._running or self._records.is_busy:
            return 0
        now_ms = self._records.now_ms()
        job = self._queue.next_beside(self._running, now_ms)
        return math.inf if job is None else max(0, job.ready_ms - now_ms)

    def skip(self, step_ms: int) -> None:
        """Follow a step of the leader's clock without a request."""
        self._records.offset_ms += step_ms
        self._begin_due_runs()

    # Reports

    def _estimate_load(self, tenant: _Tenant) -> None:
        meter, slots = tenant.run.state.meter, sum(job.load for job in tenant.jobs)
        meter.job_load = max(_LOAD_MIN, slots)
        if (recorded := self._components.heartbeats.monitor.recorded) is not None:
            meter.load_min = recorded.capacity * slots / self._slots
        self._components.runner.held.note_run(tenant.run)

    def late_s(self) -> float:
        """Return how long the most overdue run has waited, for a slot or for the run before."""
        times_ms = [job.after(attempt.due_ms) for job, attempt in self._running.items()]
        times_ms += self._queue.first_times_ms()
        return max(0.0, self._records.now_ms() - min(times_ms, default=math.inf)) / 1000

    def results(self) -> tuple[set[str], set[str], dict[str, float]]:
        """Name the jobs that fail and that have succeeded, with the seconds to each first run."""
        failed, succeeded, now_ms = set(), set(), self._records.now_ms()
        first_runs_s: dict[str, float] = {}
        for job in self._all_jobs():
            name = job.job.name
            if job.has_succeeded:
                succeeded.add(name)
            elif job.failed is not None:
                failed.add(name)
            else:
                due_in_s = (job.ready_ms - now_ms) / 1000
                first_runs_s[name] = min(due_in_s, first_runs_s.get(name, math.inf))
            if len(succeeded) == len(self.jobs):
                break  # the rest would not change the executor's readiness
        return failed, succeeded, first_runs_s

    def _on_heartbeat(self) -> int:
        """Make the periodic checks, and return the number of runs that count as backlog."""
        self._follow_cluster()
        if self.late_s() < 1.0:
            return 0
        self._records.report_lateness()
        now_ms = self._records.now_ms()
        return sum(
            now_ms - job.ready_ms > _BACKLOG_RATIO * job.job.schedule.period_ms
            for job in self._queue.overdue(now_ms)
        )

    def last_error(self, key: str) -> tuple[str, int] | None:
        """Return the text and the fence's epoch of a failing job of the shard, if it has one."""
        for job in self._tenants[key].jobs if key in self._tenants else ():
            if failures := job.describe_failures(self._records.now_ms(), with_error=True):
                return failures.error, failures.fence_epoch
        return None

    def _failures(self) -> dict[str, Failures]:
        """Describe each shard by the job that has failed for the longest time."""
        now_ms = self._records.now_ms()
        report: dict[str, Failures] = {}
        for job in reversed(self._failing):
            entry = job.describe_failures(now_ms, with_error=len(report) < ERRORS_MAX)
            if entry is not None and entry.for_s >= report.get(job.record.key, entry).for_s:
                report[job.record.key] = entry
        return report


def _is_another_minute(before_ms: int, after_ms: int) -> bool:
    """Limits the writes that only inform operators."""
    return before_ms // MINUTE_MS != after_ms // MINUTE_MS
