"""The ordinary fleet: tenants from a table, run by the worker of docs/workers/tasks.md.

Most tenants do one short job every 10 s, and a few of those cause most of the load. Others work off
a backlog, always fail, or keep losing their connection. The worker has default settings. Every
fault is raised in its task, while it connects or waits for a job.

Any scenario runs on this fleet if `RunParameters.tenant_count` is set.
"""

import asyncio
import math
import random
from collections import defaultdict
from collections.abc import AsyncGenerator, Coroutine, Sequence
from typing import Any, Final

from shard_coordinator import Executor, LoadRecorder, Shard
from tests.fleet.ledger import Job
from tests.fleet.process import SHARD_STOP_S, ExecutorProcess, Workload

REVOKED_SHARE: Final = 0.05
RECONNECTING_SHARE: Final = 0.02
BACKLOG_SHARE: Final = 0.01
JOB_INTERVAL_S: Final = 10.0
SHORT_JOB_S: Final = 0.05
BACKLOG_JOB_RANGE_S: Final = (10.0, 20.0)
BACKLOG_WORKERS: Final = 4
BACKLOG_SAVE_S: Final = 0.5
"""Longer than a start, so that jobs run twice if a move does not wait for the save."""
CONNECTION_LIFETIME_S: Final = 60.0


def choose_tenant_kinds(workload: Workload, keys: Sequence[str], rng: random.Random) -> None:
    """Choose the tenants that fail, reconnect or have a backlog: at least one of each."""
    lightest_first = sorted(keys, key=workload.demand_by_shard.__getitem__)
    revoked_count = math.ceil(REVOKED_SHARE * len(keys))
    backlog_count = math.ceil(BACKLOG_SHARE * len(keys))
    # Revoking the lightest keeps the total load close to what the scenario asked for.
    workload.revoked_tenants.update(lightest_first[:revoked_count])
    workload.failing_shards.update(workload.revoked_tenants)
    workload.demand_by_shard.update(dict.fromkeys(workload.revoked_tenants, 0.0))
    # Every second of the heaviest tenants has a backlog.
    workload.backlog_tenants.update(lightest_first[-2 * backlog_count :: 2])
    others = lightest_first[revoked_count : -2 * backlog_count]
    reconnecting_count = math.ceil(RECONNECTING_SHARE * len(keys))
    workload.reconnecting_tenants.update(rng.sample(others, reconnecting_count))


class SimulatedRecorder(LoadRecorder):
    """Reports the workload's CPU seconds, because real ones mean nothing in virtual time."""

    def __init__(self) -> None:
        super().__init__()
        self.cpu_s_by_shard: defaultdict[str, float] = defaultdict(float)

    def measure[T](self, _shard: object, work: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
        return work

    def take(self, _namespace: str) -> dict[str, float]:
        taken, self.cpu_s_by_shard = self.cpu_s_by_shard, defaultdict(float)
        return dict(taken)


class TenantWorker(ExecutorProcess):
    """A process with one task per tenant. A tenant is *running* while its task is connected."""

    def report_work(self, period_s: float) -> None:
        scale = period_s / max(1.0, self.load)  # a process has one core
        for key in self.running_shards:
            cpu_s = self._workload.demand_by_shard[key] * scale
            self._recorder.cpu_s_by_shard[key] += cpu_s * self._rng.uniform(0.5, 1.5)

    def _create_executor(self, **options: Any) -> Executor:
        self._recorder = SimulatedRecorder()
        if self._workload.load_reporting != "none":
            options["recorder"] = self._recorder
        executor = Executor(keys=self._read_table, **options)
        self._register(executor)
        return executor

    def _register(self, executor: Executor) -> None:
        executor.task(self._run_tenant, owns_tasks=True)

    async def _read_table(self) -> list[str]:
        if self._workload.is_database_down:
            raise ConnectionError("cannot connect to the database")
        return list(self._workload.demand_by_shard)

    async def _run_tenant(self, shard: Shard) -> None:
        async with self._running(shard):
            if shard.key in self._workload.backlog_tenants:
                async with asyncio.TaskGroup() as workers:
                    for queue in range(BACKLOG_WORKERS):
                        workers.create_task(self._work(shard, queue))
            else:
                await self._work(shard, queue=0)

    async def _work(self, shard: Shard, queue: int) -> None:
        async for job in self._jobs_of(shard.key, queue):
            with shard.in_use():
                await self._do(job)

    async def _jobs_of(self, key: str, queue: int) -> AsyncGenerator[Job]:
        """Yield a queue's jobs from its saved position, and save the new position at the end."""
        workload = self._workload
        has_backlog = key in workload.backlog_tenants
        position = workload.saved_positions[key, queue]
        drops_at = self._now() + CONNECTION_LIFETIME_S
        wait_s: float = self._rng.randint(0, int(JOB_INTERVAL_S))
        try:
            while True:
                await asyncio.sleep(0 if has_backlog else wait_s)
                self._raise_if_failing(key)
                if key in workload.reconnecting_tenants and self._now() >= drops_at:
                    raise ConnectionResetError("the server closed the connection")
                yield Job(key, queue, position)
                position += 1
                wait_s = JOB_INTERVAL_S - SHORT_JOB_S
        except ConnectionError:
            # If two workers fail together, their own task group cancels the second one's save.
            workload.saved_positions[key, queue] = position
            raise
        finally:
            await asyncio.sleep(BACKLOG_SAVE_S if has_backlog else SHARD_STOP_S)
            workload.saved_positions[key, queue] = position

    async def _do(self, job: Job) -> None:
        """Do a job. What happens to it in a killed or paused process is not the kit's fault."""
        is_long = job.key in self._workload.backlog_tenants
        try:
            await asyncio.sleep(self._rng.uniform(*BACKLOG_JOB_RANGE_S) if is_long else SHORT_JOB_S)
        except asyncio.CancelledError:
            # In a failing tenant, the task group cancels the other workers.
            if self._transport.is_up and not self._workload.fails(self.name, job.key):
                self._ledger.cut_job_count += 1
            raise
        if self._transport.is_up:
            self._ledger.record_job_done(job)
