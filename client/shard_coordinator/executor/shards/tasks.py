"""Runs an `@executor.task` function for one shard: a coroutine in a task, or else in a thread."""

import asyncio
import contextlib
import contextvars
import inspect
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final

from shard_coordinator._support.user_code import pacing
from shard_coordinator._support.user_code.callbacks import CallbackThread, error_text, is_async
from shard_coordinator._support.user_code.task_scope import TaskScope, current_scope
from shard_coordinator._support.user_code.thread_cpu import install_task_factory
from shard_coordinator.activity import Block
from shard_coordinator.errors import LeaseLost, Misdirected
from shard_coordinator.executor.shards.restarts import should_run
from shard_coordinator.load import LoadRecorder
from shard_coordinator.shard import Shard

ShardTask = Callable[[Shard], object]

_log: Final = logging.getLogger("client.bodies")

FINISH_TIMEOUT_S: Final = 300.0  # the default of `finish_timeout_s` for an executor with tasks
# A task that outlasts both its lease and this time has probably swallowed its cancellation.
_CANCEL_AGAIN_S: Final = 30.0
_LEASE_MARGIN_S: Final = 0.1  # so that such a task ends before the next owner starts
_POLL_S: Final = 1.0


def require_task_function(function: ShardTask) -> None:
    """Raise TypeError unless the function can be a shard's task."""
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"{function!r} is a generator function; register it with `@executor.shard`")
    try:
        inspect.signature(function).bind("shard")
    except TypeError as error:
        raise TypeError(f"{function!r} must be a function that takes the shard: {error}") from None
    except ValueError:  # a built-in function without a signature
        return


class TaskRun:
    """One call of the task function."""

    def __init__(self, function: ShardTask, shard: Shard, recorder: LoadRecorder | None) -> None:
        self._function: Final = function
        self._shard: Final = shard
        self._recorder: Final = recorder
        self._error: BaseException | None = None
        self._was_stop_near = False  # when the call ended
        self._is_in_thread = False
        self._scope: Final = TaskScope(
            shard.key,
            shard.activity,
            has_work=self._delays_cancellation,
            lease_left_s=lambda: shard.lease_left_s,
        )
        self.task: Final = asyncio.create_task(self._run(), name=f"shard {shard.key}")
        self._scope.task, shard.activity.scope = self.task, self._scope

    async def start(self) -> None:
        """Return at once: a task has no start that could fail."""

    async def stop(self) -> None:
        """Cancel the call and wait for it. Raises what it raised while the shard was stopping."""
        self._shard.activity.set_wanted(is_wanted=True)
        self._scope.end()
        loop = asyncio.get_running_loop()
        cancel_again_at = loop.time() + _CANCEL_AGAIN_S
        while not self.task.done():
            is_lease_ending = 0 < self._shard.lease_left_s <= 2 * _POLL_S
            poll_s = _LEASE_MARGIN_S / 2 if is_lease_ending else _POLL_S
            await asyncio.wait({self.task}, timeout=poll_s)
            is_late = loop.time() >= cancel_again_at and self._shard.lease_left_s <= _LEASE_MARGIN_S
            if is_late and not (self._is_in_thread or self.task.done()):
                _log.error("task_outlasted_lease shard=%r", self._shard.key)
                cancel_again_at = loop.time() + _CANCEL_AGAIN_S
                self._error = TimeoutError("the task did not end after its cancellation")
                self.task.cancel()
        if self._error is not None and self._was_stop_near:
            raise self._error

    def failure(self) -> BaseException | None:
        """Return the call's error, or one that says that it ended without a reason."""
        if self._error is not None or self._was_stop_near or self._scope.is_cancelled:
            return self._error
        if self.task.cancelled():
            return RuntimeError("the task was cancelled, but not by the executor")
        if (error := self.task.exception()) is not None:  # a library's own `BaseException`
            return error
        return RuntimeError("the task returned; call shard.finish() if its work is done")

    def abandon(self) -> bool:
        """Cancel the call even during its clean-up. A thread is only told to stop."""
        self._scope.is_cancelled = True
        self._shard.activity.set_wanted(is_wanted=True)
        return self.task.cancel()

    def _delays_cancellation(self) -> bool:
        # Cancelling the wait for a thread would let the shard move while the thread runs.
        if self._is_in_thread:
            return True
        # A store that is saving belongs to a task that is ending already, as after an error.
        return bool(self._shard.activity.saves or self._shard.activity.work())

    async def _run(self) -> None:
        shard = self._shard
        await asyncio.sleep(0)  # an eager task factory would run this before `task` is set
        try:
            if shard.may_act():
                await self._call()
        except Exception as error:  # noqa: BLE001 - user code
            self._error = error
            if not should_run(shard) and not self._scope.is_cancelled:
                self._error = _without_refusals(error)
        except (SystemExit, BaseExceptionGroup) as error:  # one shard must not end the process
            self._error = RuntimeError(f"{error_text(error)} in the task")
            self._error.__cause__ = error
        finally:
            current_scope.set(None)
            self._was_stop_near = shard.is_finished or not should_run(shard)
            await self._end_remaining_work()

    async def _end_remaining_work(self) -> None:
        error = await self._scope.end_children(waits_for_work=self._was_stop_near)
        if error is not None and self._error is None:
            self._error = _without_refusals(error)
        for use in self._shard.activity.requests():
            if isinstance(use, Block) and use.scope is self._scope:
                use.cancel_task()  # a task that is no child, but works on the shard

    async def _call(self) -> None:
        is_plain = not is_async(self._function)
        result = await self._call_in_thread() if is_plain else self._function(self._shard)
        if isinstance(result, Coroutine):  # also from a lambda, or from a decorator's wrapper
            install_task_factory()
            current_scope.set(self._scope)
            self._scope.frame = getattr(result, "cr_frame", None)
            if self._recorder is not None:
                result = self._recorder.measure(self._shard, result)
            await pacing.paced(result)

    async def _call_in_thread(self) -> Any:
        context, shard = contextvars.copy_context(), self._shard

        def call() -> object:
            if self._recorder is None:
                return context.run(self._function, shard)
            return context.run(self._recorder.call, shard, self._function, shard)

        self._is_in_thread = True
        try:
            with contextlib.closing(CallbackThread()) as thread:
                return await thread.run_unpaced(call)
        finally:
            self._is_in_thread = False


def _without_refusals(error: Exception) -> Exception | None:
    """Remove the errors by which the kit tells work that its shard is stopping."""
    refusals = (Misdirected, LeaseLost)
    if isinstance(error, ExceptionGroup):
        return error.split(refusals)[1]
    return None if isinstance(error, refusals) else error
