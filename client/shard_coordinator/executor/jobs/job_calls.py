"""Keeps a key's state open for as long as a run of a scheduled job may use it.

A stop that is out of time cancels the running work and goes on. A thread cannot be cancelled, so
the generator would close a database in the middle of the job's statement, or save half of its
change. The stop therefore waits for the jobs that take `state`; others must not delay a save. If
the shard's time runs out meanwhile, another worker may own the key, and a save could overwrite
newer data. The generator then gets an exception at its `yield`, and the stop is reported as failed.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

from shard_coordinator.errors import LeaseLost
from shard_coordinator.executor.jobs.attempts import Attempt
from shard_coordinator.executor.jobs.definitions import Job
from shard_coordinator.executor.runs.state import OpenState
from shard_coordinator.ownership.shard import Shard


class JobCalls:
    """The calls of job functions with one `state`. A thread's call can outlast its run."""

    def __init__(self, log: logging.Logger) -> None:
        self._log: Final = log
        self._calls: Final[dict[object, tuple[Shard, Job]]] = {}  # any thread changes it
        self._late_closes: Final[set[asyncio.Task[None]]] = set()

    def counting(self, job: Job) -> Callable[..., object]:
        """Return a replacement of the job's `call`, for which its shard can wait."""

        def counted(shard: Shard, *arguments: object, **inputs: object) -> object:
            token = object()
            self._calls[token] = shard, job
            try:
                return job.call(shard, *arguments, **inputs)
            finally:
                del self._calls[token]
                shard.activity.notify()

        return counted

    def closing_after_jobs(self, open_state: OpenState) -> OpenState:
        """Wrap a generator, so that it goes on from its `yield` only when no job has its state."""

        @contextlib.asynccontextmanager
        async def open_for_jobs(shard: Shard) -> AsyncIterator[Any]:
            async with contextlib.AsyncExitStack() as stack:
                state = await stack.enter_async_context(open_state(shard))
                try:
                    yield state
                finally:
                    if self._has_job(shard, with_state=True):
                        await self._delay_close(shard, stack)

        return open_for_jobs

    async def wait(self, shard: Shard, *, with_state: bool = False) -> None:
        """Wait until no job runs for the shard, or none that takes its state."""
        shard.activity.thread_wait.is_for_job = True
        if not with_state and self._has_job(shard, with_state=False):  # the state has been saved
            shard.activity.thread_wait.begin()
        try:
            await shard.activity.wait_until(lambda: not self._has_job(shard, with_state=with_state))
        finally:
            shard.activity.thread_wait.is_for_job = False

    def _has_job(self, shard: Shard, *, with_state: bool) -> bool:
        runs = (use for use in shard.activity.requests() if isinstance(use, Attempt))
        jobs = [run.job for run in runs if not (with_state and run.is_saving)]
        jobs += (job for one, job in self._calls.copy().values() if one is shard)
        return any("state" in job.inputs or not with_state for job in jobs)

    async def _delay_close(self, shard: Shard, stack: contextlib.AsyncExitStack) -> None:
        self._log.warning(
            "stop_waits_for_job shard=%r hint=%s",
            shard.key,
            "let a long job return once `shard.is_wanted_elsewhere` is true",
        )
        try:
            await self.wait(shard, with_state=True)
        except asyncio.CancelledError:  # the executor ends, but the process may go on
            task = asyncio.create_task(self._close_late(shard, stack.pop_all()))
            self._late_closes.add(task)
            task.add_done_callback(self._late_closes.discard)
            raise
        if not shard.may_save():
            raise _too_late(shard)

    async def _close_late(self, shard: Shard, stack: contextlib.AsyncExitStack) -> None:
        await self.wait(shard, with_state=True)
        with contextlib.suppress(LeaseLost):
            async with stack:
                raise _too_late(shard)


def _too_late(shard: Shard) -> LeaseLost:
    return LeaseLost(f"a job of shard {shard.key!r} ran for longer than the time for its stop")
