"""Adapts the function of `@executor.shard` or `@executor.task` to start and stop callbacks.

Each generator runs in its own task, because task groups and timeouts that span its `yield` must
exit in the task that entered them.
"""

import asyncio
import contextlib
import inspect
import logging
from collections.abc import AsyncGenerator, Callable, Generator
from functools import partial
from typing import Any, Final

from shard_coordinator._support.user_code.callbacks import (
    CANCEL_TIMEOUT_S,
    cancel_tasks,
    is_async,
    is_cancelling,
)
from shard_coordinator._support.user_code.pacing import paced
from shard_coordinator.executor.shards.failures import FailureLog
from shard_coordinator.executor.shards.restarts import Run, Supervisor
from shard_coordinator.executor.shards.runner import ShardCallback, ShardCallbacks
from shard_coordinator.executor.shards.tasks import ShardTask, TaskRun, require_task_function
from shard_coordinator.executor.shards.threads import in_one_thread
from shard_coordinator.load import LoadRecorder
from shard_coordinator.shard import Shard

ShardGenerator = Callable[[Shard], AsyncGenerator[None, None] | Generator[None, None, None]]

_log: Final = logging.getLogger("client.bodies")

_HELD_TASKS_MAX: Final = 100  # a longer list in a generator is data, and is not searched


class GeneratorCallbacks:
    """Provides an executor's callbacks: the explicit pair, or ones that drive its function."""

    def __init__(
        self,
        on_start: ShardCallback | None,
        on_stop: ShardCallback | None,
        *,
        concurrency: int = 1,
        failures: FailureLog | None = None,
    ) -> None:
        if (on_start is None) != (on_stop is None):
            raise ValueError("pass both `on_start` and `on_stop`, or use `@executor.shard`")
        self._explicit: Final = (on_start, on_stop)
        self._concurrency: Final = concurrency
        self._failures: Final = failures or FailureLog()
        self._failures.is_in_use = on_start is None
        self._new_run: Callable[[Shard], Run] | None = None
        self._has_task = False
        self._starts_in_thread = on_start is not None and not is_async(on_start)
        self._running: dict[str, Supervisor] = {}

    def callbacks(self, on_prepare: ShardCallback | None) -> ShardCallbacks:
        """Return the explicit callbacks if there are any, otherwise `start` and `stop`."""
        on_start, on_stop = self._explicit
        return ShardCallbacks(
            on_start or self.start,
            on_stop or self.stop,
            on_prepare,
            failures=self._failures,
            starts_in_thread=lambda: self._starts_in_thread,
        )

    def register(self, function: ShardGenerator) -> None:
        """Set the generator function to run for each shard."""
        if self._explicit != (None, None):
            raise RuntimeError("cannot combine `@executor.shard` with `on_start` and `on_stop`")
        if self._has_task:
            raise RuntimeError("cannot combine `@executor.shard` with `@executor.task`")
        generate: Any = function
        self._starts_in_thread = inspect.isgeneratorfunction(function)
        if self._starts_in_thread:
            generate = in_one_thread(generate, concurrency=self._concurrency)
        elif not inspect.isasyncgenfunction(function):
            raise TypeError(
                f"{function!r} must be a generator function that yields once;"
                " register other functions with `@executor.task`"
            )
        self._new_run = lambda shard: _GeneratorRun(generate(shard), shard)

    def register_task(self, function: ShardTask, recorder: LoadRecorder | None) -> None:
        """Set the function to keep running for each shard."""
        if self._explicit != (None, None) or self._new_run is not None:
            raise RuntimeError(
                "cannot combine `@executor.task` with another task, `@executor.shard` or"
                " `on_start`; use an `asyncio.TaskGroup` to run several things for one shard"
            )
        require_task_function(function)
        self._new_run, self._has_task = partial(TaskRun, function, recorder=recorder), True

    def require_configured(self) -> None:
        """Raise RuntimeError if there are neither callbacks nor a function."""
        if self._new_run is None and self._explicit == (None, None):
            raise RuntimeError(
                "no callbacks: use `@executor.task` or `@executor.shard`, or pass `on_start` and"
                " `on_stop`"
            )

    async def start(self, shard: Shard) -> None:
        """Start a task, or run a new generator up to its `yield` and propagate its errors."""
        self.require_configured()
        new_run: Any = self._new_run
        # A task that fails runs its `finally`, but a generator skips the code after its `yield`.
        supervisor = Supervisor(
            shard, partial(new_run, shard), self._failures, may_lose_state=not self._has_task
        )
        await supervisor.start()
        self._running[shard.key] = supervisor

    async def stop(self, shard: Shard) -> None:
        """End the task or generator, propagating any error that may have cost state."""
        supervisor = self._running.get(shard.key)
        if supervisor is None:  # the shard was only prepared
            return
        try:
            await supervisor.stop()
        finally:
            if not is_cancelling():  # otherwise `close` follows
                del self._running[shard.key]

    def stop_restarting(self) -> None:
        """Restart nothing more. A supervisor may have signalled the tasks' child processes too."""
        for supervisor in self._running.values():
            supervisor.stop_restarting()

    async def close(self) -> None:
        """Cancel the tasks for whose stop there was no time, and restart nothing more."""
        running, self._running = self._running, {}
        if ending := [task for supervisor in running.values() for task in supervisor.abandon()]:
            _, remaining = await asyncio.wait(ending, timeout=CANCEL_TIMEOUT_S)
            await cancel_tasks(remaining)  # they are still cleaning up, or ignored the cancellation


class _GeneratorRun:
    """The task that runs one generator."""

    def __init__(self, generator: AsyncGenerator[None, None], shard: Shard) -> None:
        self._generator: Final = generator
        self._shard: Final = shard
        self._has_started: Final = asyncio.Event()
        self._may_stop: Final = asyncio.Event()
        self._workers: set[asyncio.Task[Any]] = set()  # those of `_held_tasks` that still run
        self._worker_error: BaseException | None = None
        self.task: Final = asyncio.create_task(self._run())

    async def start(self) -> None:
        try:
            await self._wait_for_yield()
        except asyncio.CancelledError:
            if not self._has_started.is_set():
                self.task.cancel()
                await self._wait_for_yield()  # the shard must not move during the clean-up
            if not self._has_started.is_set():  # otherwise it needs a stop
                raise
        if self._has_started.is_set():
            self._shard.activity.is_restarting = False
            return
        if self.task.cancelled():
            raise RuntimeError("the shard generator cancelled itself")
        await self.task
        raise RuntimeError("the shard generator ended without a `yield`")

    async def _wait_for_yield(self) -> None:
        has_started = asyncio.create_task(self._has_started.wait())
        try:
            await asyncio.wait({has_started, self.task}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            has_started.cancel()

    async def stop(self) -> None:
        self._may_stop.set()
        try:
            await asyncio.shield(self.task)
        except asyncio.CancelledError:
            self.task.cancel()
            raise

    def failure(self) -> BaseException:
        error = None if self.task.cancelled() else self.task.exception()
        return error or self._worker_error or RuntimeError("the shard generator was cancelled")

    def abandon(self) -> bool:
        return False  # its stop code would not run

    async def _run(self) -> None:
        try:
            await paced(anext(self._generator))
        except StopAsyncIteration:
            return
        self._shard.activity.hold_blocks_of_current_task()
        self._workers = _held_tasks(self._generator)
        for worker in self._workers:
            worker.add_done_callback(self._worker_ended)
        self._has_started.set()
        try:
            await self._may_stop.wait()
        except asyncio.CancelledError as error:
            # A task group in the generator cancels this task when a child fails. Pass the
            # cancellation in so that the group raises the child's error.
            self._may_stop.set()
            self._shard.activity.is_restarting = True
            with contextlib.suppress(StopAsyncIteration):
                await self._generator.athrow(error)
            return
        try:
            await paced(anext(self._generator))
        except StopAsyncIteration:
            return
        await self._generator.aclose()
        raise RuntimeError("the shard generator yields more than once")

    def _worker_ended(self, worker: asyncio.Task[Any]) -> None:
        """Handle the error of a task that the generator holds, which asyncio would never log.

        The generator is stopped and restarted only if nothing else shows that the shard works,
        because the task may have been optional.
        """
        self._workers.discard(worker)
        if self._may_stop.is_set() or self.task.cancelling() or not self._shard.may_act():
            return
        if worker.cancelled() or (error := worker.exception()) is None:
            return
        activity = self._shard.activity
        if self._workers or activity.was_requested or activity.work() or activity.is_stopping:
            _log.error(
                "shard_task_failed shard=%s namespace=%s hint=%s",
                self._shard.key,
                self._shard.namespace,
                "the shard keeps running without it; a task group would restart the shard",
                exc_info=error,
            )
            return
        self._worker_error, activity.is_restarting = error, True
        self._may_stop.set()


def _held_tasks(generator: Any) -> set[asyncio.Task[Any]]:
    """Return the unfinished tasks in a generator's own variables, also in a list, tuple or set."""
    tasks: set[asyncio.Task[Any]] = set()
    for name, value in generator.ag_frame.f_locals.items():
        if name not in generator.ag_code.co_freevars:  # those are shared with other shards
            is_small = type(value) in {list, tuple, set} and len(value) <= _HELD_TASKS_MAX
            items = tuple(value) if is_small else (value,)
            tasks.update(item for item in items if type(item) is asyncio.Task and not item.done())
    return tasks
