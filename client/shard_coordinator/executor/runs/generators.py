"""Runs the generator of `@executor.shard` for one shard.

Each generator runs in its own task, because task groups and timeouts that span its `yield` must
exit in the task that entered them.
"""

import asyncio
import contextlib
import contextvars
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from typing import Any, Final

from shard_coordinator._support.contexts import generator_task
from shard_coordinator._support.tasks import shielded
from shard_coordinator._support.user_code.callbacks import exit_as_error
from shard_coordinator._support.user_code.pacing import paced
from shard_coordinator.executor.runs.background_scope import BackgroundScope
from shard_coordinator.executor.runs.inference.frame_rules import held_tasks
from shard_coordinator.executor.runs.run import Run
from shard_coordinator.executor.runs.survivors import Survivors
from shard_coordinator.ownership.activity import VALUE_LOST
from shard_coordinator.ownership.blocks import hold_blocks_of_current_task
from shard_coordinator.ownership.shard import Shard

ShardGenerator = Callable[[Shard], AsyncIterator[None] | Iterator[None]]

_log: Final = logging.getLogger("shard_coordinator.bodies")

_EARLY_STOP_MAX_S: Final = 30.0  # the stop code may wait for `may_act()`, which stays true

state_generator: Final = contextvars.ContextVar[AsyncGenerator[Any] | None]("state_generator")
"""The user's `state` generator, in the task of the kit's generator that has opened it."""


class GeneratorRun(Run):
    """The task that runs one generator."""

    scope: BackgroundScope
    may_lose_state = True  # a failure skips the code after the `yield`

    def __init__(self, generator: AsyncGenerator[None], survivors: Survivors, shard: Shard) -> None:
        self.scope = BackgroundScope(shard, survivors, on_task_missing=self._stop_for_restart)
        self._generator: Final = generator
        self._shard: Final = shard
        self._has_started: Final = asyncio.get_running_loop().create_future()
        self._may_stop: Final = asyncio.Event()
        self._workers: set[asyncio.Task[Any]] = set()  # those of `held_tasks` that still run
        self._state_generator: AsyncGenerator[Any] | None = None
        self._worker_error: BaseException | None = None
        self._was_interrupted = False  # by a cancellation at the `yield`

    async def start(self, on_end: Callable[[BaseException | None], object]) -> None:
        """Run the generator up to its `yield`."""
        self._task = asyncio.create_task(self.scope.run_and_close(self._run_generator))
        try:
            await self._wait_for_yield()
        except asyncio.CancelledError:
            if not self._has_started.done():
                self._task.cancel()
                await self._wait_for_yield()  # the shard must not move during the clean-up
            if not self._has_started.done():  # otherwise it needs a stop
                raise
        if self._has_started.done():
            self._task.add_done_callback(lambda _: on_end(self._failure()))
            return
        if self._task.cancelled():
            raise RuntimeError("the shard generator cancelled itself")
        await self._task
        raise RuntimeError("the shard generator ended without a `yield`")

    async def _wait_for_yield(self) -> None:
        await asyncio.wait({self._has_started, self._task}, return_when=asyncio.FIRST_COMPLETED)

    async def stop(self) -> None:
        """Run the code after the `yield`."""
        self._may_stop.set()
        try:
            await shielded(self._task)
        except asyncio.CancelledError:
            self._task.cancel()
            raise

    def _failure(self) -> BaseException | None:
        """Return why the run has ended, or None after an ordinary stop."""
        error = None if self._task.cancelled() else self._task.exception()
        error = error or self._worker_error
        if error is None and (self._task.cancelled() or self._was_interrupted):
            return RuntimeError("the shard generator was cancelled")
        return error

    @property
    def _serves_others(self) -> bool:
        """Whether the shard has code that may work without the generator's tasks."""
        return self._state_generator is not None

    async def _run_generator(self) -> None:
        with exit_as_error():
            await self._run_both_halves()

    async def _run_both_halves(self) -> None:
        state_generator.set(None)
        generator_task.set(asyncio.current_task())
        try:
            await paced(anext(self._generator))
        except StopAsyncIteration:
            return
        hold_blocks_of_current_task(self._shard.activity)
        self.scope.note_started()
        self._state_generator = state_generator.get()
        self._workers = held_tasks(self._state_generator or self._generator)
        for worker in self._workers:
            worker.add_done_callback(self._worker_ended)
        self._has_started.set_result(None)
        try:
            await self._may_stop.wait()
            if self._worker_error is not None:
                await self.scope.wait_for_work()
        except asyncio.CancelledError as error:
            self._may_stop.set()
            self._was_interrupted, self.is_serving = True, False
            if error.args != (VALUE_LOST,):
                # A task group in the generator cancels this task when a child fails. Pass the
                # cancellation in so that the group raises the child's error.
                with contextlib.suppress(asyncio.CancelledError):  # `athrow` passes it on
                    await self.scope.wait_for_work(has_failed=True)
                self.scope.begin_clean_up()
                with contextlib.suppress(StopAsyncIteration):
                    await self._generator.athrow(error)
                return
            # Stop in the ordinary way. The value's block then raises why it was lost.
            timer = asyncio.get_running_loop().call_later(_EARLY_STOP_MAX_S, self._task.cancel)
            self._task.add_done_callback(lambda _: timer.cancel())
        self.scope.begin_clean_up()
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
        if self._may_stop.is_set() or self._task.cancelling() or not self._shard.may_act():
            return
        if worker.cancelled() or (error := worker.exception()) is None:
            return
        activity = self._shard.activity
        is_used = self._serves_others or activity.was_requested or activity.work()
        if self._workers or is_used or activity.is_stopping:
            _log.error(
                "shard_task_failed shard=%s namespace=%s hint=%s",
                self._shard.key,
                self._shard.namespace,
                "the shard keeps running without it; a task group would restart the shard",
                exc_info=error,
            )
            return
        self._stop_for_restart(error)

    def _stop_for_restart(self, error: BaseException) -> None:
        self._worker_error, self.is_serving = error, False
        self._may_stop.set()
