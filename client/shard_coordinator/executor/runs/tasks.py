"""Runs an `@executor.task` function for one shard: a coroutine in a task, or else in a thread."""

import asyncio
import contextlib
import functools
import inspect
import logging
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Concatenate, Final

from shard_coordinator._support.contexts import shared_context
from shard_coordinator._support.frameworks.calls import call_task
from shard_coordinator._support.frameworks.loaded import loaded_frameworks
from shard_coordinator._support.hints import log_hint
from shard_coordinator._support.signatures import signature_of
from shard_coordinator._support.user_code.callbacks import CallbackThread, is_async
from shard_coordinator._support.user_code.error_text import error_text
from shard_coordinator.errors import LeaseLost, Misdirected, OutcomeUnknown
from shard_coordinator.executor.runs.run import Run
from shard_coordinator.executor.runs.scope import Ending
from shard_coordinator.executor.runs.task_scope import TaskScope
from shard_coordinator.ownership.activity import Use
from shard_coordinator.ownership.load import LoadRecorder
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.ownership.work import TaskThread

_log: Final = logging.getLogger("shard_coordinator.bodies")

ShardTask = Callable[Concatenate[Shard, ...], object]
TaskInputs = Mapping[str, Callable[[Shard], object]]  # what a function takes by name, for each run

FINISH_TIMEOUT_S: Final = 300.0  # the default of `finish_timeout_s` for an executor with tasks
THREAD_HINT_S: Final = 3.0  # before an impatient second Ctrl-C


def require_task_function(function: ShardTask, inputs: TaskInputs) -> None:
    """Raise TypeError unless the function can be a shard's task."""
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"{function!r} is a generator function; register it with `@executor.shard`")
    try:
        signature_of(function).bind("shard", **inputs)
    except TypeError as error:
        raise TypeError(f"{function!r} must be a function that takes the shard: {error}") from None
    except ValueError:  # a built-in function without a signature
        return


class TaskRun(Run):
    """One call of the task function."""

    scope: TaskScope[Any]

    def __init__(
        self,
        function: ShardTask,
        inputs: TaskInputs,
        recorder: LoadRecorder | None,
        new_scope: Callable[..., TaskScope[Any]],
        shard: Shard,
    ) -> None:
        self._function: Final = function
        self._inputs: Final = inputs
        self._shard: Final = shard
        self._recorder: Final = recorder
        self._on_end: Callable[[BaseException | None], object] | None = None
        self._stop_error: Exception | None = None
        self._was_finish_refused = False
        self.scope = new_scope(shard, self._report_end)

    async def start(self, on_end: Callable[[BaseException | None], object]) -> None:
        """Return at once: a task has no start that could fail."""
        self._on_end, self._shard.activity.scope = on_end, self.scope
        self._task = asyncio.create_task(self._run(), name=f"shard {self._shard.key}")

    async def stop(self) -> None:
        """End the call and wait for it. Raises what it raised while the shard was stopping."""
        self.scope.end()
        if self.scope.is_in_thread:
            await asyncio.wait({self._task}, timeout=THREAD_HINT_S)
            if not (self._task.done() or self.scope.knows_of_stop):
                _explain_wait_for_thread(self._shard.namespace)
        await self.wait()
        if self._stop_error is not None:
            raise self._stop_error

    def note_refused_finish(self) -> None:
        """Let a function that has called `finish` return after its clean-up all the same."""
        self._was_finish_refused = self.scope.knows_of_stop

    async def wait(self) -> None:
        """Wait until the call and its children have ended."""
        if not self._task.done():
            await asyncio.wait({self._task})

    def abandon(self) -> asyncio.Task[None] | None:
        """Cancel the call even during its clean-up. A thread is only told to stop."""
        self.scope.begin_clean_up()
        self._shard.activity.set_wanted(is_wanted=True)
        return self._task if self._task.cancel() else None

    def _report_end(self, error: BaseException | None) -> None:
        on_end, self._on_end = self._on_end, None
        if on_end is not None:
            on_end(error)

    def _is_stop_near(self) -> bool:
        shard, activity = self._shard, self._shard.activity
        if self.scope.is_ending or shard.is_finished:
            return True
        # `may_act` would count as the function having seen the stop.
        is_owned = shard._is_owned()  # noqa: SLF001 - part of the kit
        return not is_owned or activity.is_stopping or self.scope.must_return()

    async def _run(self) -> None:
        await asyncio.sleep(0)  # an eager task factory would run this before `start` returns
        with self.scope.entered():
            error = await self._call_and_catch()
            is_stop_near = self._is_stop_near()
            self._report_end(error)  # now, because the children may take long to end
            if error is not None and not is_stop_near:
                self.scope.release_variables(error)
            await self.scope.close_run(waits_for_blocks=is_stop_near)
        # Code that knew of no stop has an ordinary failure, unless a store failed to save.
        may_have_cost_state = self.scope.knows_of_stop or isinstance(error, OutcomeUnknown)
        if is_stop_near and may_have_cost_state and isinstance(error, Exception):
            self._stop_error = error
        elif is_stop_near and self.scope.error is not None:
            self._stop_error = _without_refusals(self.scope.error)

    async def _call_and_catch(self) -> BaseException | None:
        """Call the function. Return why it has failed, or None if it was right to end."""
        try:
            if self._shard.may_act():
                await self._call()
            else:
                self._shard.activity.stop_record.note_doubt("its task had no chance to recover")
        except asyncio.CancelledError:
            reason = "the task was cancelled, but not by the executor"
        except Exception as error:  # noqa: BLE001 - user code
            # In the clean-up, a refusal means that something was not saved.
            is_from_clean_up = self.scope.ending >= Ending.CLEANING_UP
            if self._is_stop_near() and (self.scope.has_held_refusal or not is_from_clean_up):
                return _without_refusals(error)
            return error
        except (SystemExit, BaseExceptionGroup) as error:  # one shard must not end the process
            failure = RuntimeError(f"{error_text(error)} in the task")
            failure.__cause__ = error
            return failure
        except KeyboardInterrupt, GeneratorExit:
            raise
        except BaseException as error:  # noqa: BLE001 - a library's own kind
            return error
        else:
            if self._was_finish_refused and not self._is_stop_near():
                self.has_returned_after_refusal = True
                return None
            reason = (
                "the task returned; call shard.finish() if its work is done,"
                " or use `@executor.job` to repeat it"
            )
        return None if self._is_stop_near() else RuntimeError(reason)

    async def _call(self) -> None:
        inputs = {name: get(self._shard) for name, get in self._inputs.items()}
        call = functools.partial(self._function, self._shard, **inputs)
        body = call() if is_async(self._function) else await self._call_in_thread(call)
        if isinstance(body, Coroutine):  # also from a lambda, or from a decorator's wrapper
            for framework in loaded_frameworks():
                framework.enter_async_task()
            work = body if self._recorder is None else self._recorder.measure(self._shard, body)
            await self.scope.run(work, body)

    async def _call_in_thread(self, call: Callable[[], object]) -> Any:
        if self._recorder is not None:
            call = functools.partial(self._recorder.call, self._shard, call)
        context = shared_context()  # it may run an event loop of its own
        context.run(TaskThread(self._shard.activity, Use(), ()).claim)
        self.scope.is_in_thread = True
        try:
            with contextlib.closing(CallbackThread()) as thread:
                return await thread.run_unpaced(lambda: context.run(call_task, call))
        finally:
            self.scope.is_in_thread = False


@functools.cache  # once, and not for each shard
def _explain_wait_for_thread(namespace: str) -> None:
    remedy = (
        "a thread cannot be cancelled, so the task must return by itself;"
        " write its loop as `while not shard.wait_for_stop(seconds):`"
    )
    log_hint(_log, "stop_waits_for_thread namespace=%s hint=%s", namespace, remedy)


def _without_refusals(error: Exception) -> Exception | None:
    """Remove the errors by which the kit tells work that its shard is stopping."""
    refusals = (Misdirected, LeaseLost)
    if isinstance(error, ExceptionGroup):
        return error.split(refusals)[1]
    return None if isinstance(error, refusals) else error
