"""Calls the program's `health` function in a task of its own, and keeps the result for heartbeats.

A call that is out of time is cancelled, but its threads cannot be. Calling again at once would add
a thread every few seconds. Waiting for them alone would not do either: a read from a connection
that a firewall has dropped may never return, and the worker would stay unhealthy after the repair.
The next call therefore waits for them only so long, and longer for each call that still hangs.

A web worker keeps the results across its executors, or an eviction would make it look as if it had
never been healthy.
"""

import asyncio
import inspect
import logging
import math
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Final

from shard_coordinator._support.contexts import on_pool_call
from shard_coordinator._support.signatures import signature_of
from shard_coordinator._support.tasks import is_cancelling
from shard_coordinator._support.user_code.callbacks import is_async, run_callback_raising_exit
from shard_coordinator._support.user_code.error_text import error_text
from shard_coordinator._support.user_code.redaction import redacted
from shard_coordinator._support.user_code.run_context import install_pool_hook
from shard_coordinator.wire.protocol import HealthReport

HealthFunction = Callable[[], object]

_log: Final = logging.getLogger("shard_coordinator.executor")

INTERVAL_S: Final = 3.0
TIMEOUT_S: Final = 5.0
HUNG_WAIT_S: Final = 60.0
_HUNG_WAIT_GROWTH: Final = 4  # so that a day leaves at most seven calls hanging


def validate_health(function: object) -> None:
    """Raise TypeError for a `health` option that could never pass, or never fail."""
    if function is None:
        return
    is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
    if not callable(function) or is_generator or _needs_arguments(function):
        raise TypeError(
            "health must be a plain or async function without arguments, which returns False or"
            f" raises if this worker cannot do its work, got {function!r}"
        )


def _needs_arguments(function: Callable[..., object]) -> bool:
    try:
        signature_of(function, follow_wrapped=False).bind()
    except ValueError:  # some functions in C have no signature
        return False
    except TypeError:
        return True
    return False


class _Call:
    """One call of the function, with the threads that it uses."""

    def __init__(self, function: HealthFunction) -> None:
        self._function: Final = function
        self._in_threads: Final[set[Future[Any]]] = set()
        self.task: Final = asyncio.create_task(self._run())

    @property
    def is_over(self) -> bool:
        """Whether none of its code runs any more."""
        return self.task.done() and not self._in_threads

    def _follow(self, work: Future[Any], _result: object = None) -> None:
        # A library's background task inherits this context. Ignore its threads after the call.
        if not self.task.done():
            self._in_threads.add(work)
            work.add_done_callback(self._in_threads.discard)

    def _call_in_thread(self) -> object:
        work = Future[None]()
        self._follow(work)
        try:
            return self._function()
        finally:
            work.set_result(None)

    async def _run(self) -> BaseException | None:
        await asyncio.sleep(0)  # an eager task factory begins this before `task` is set
        install_pool_hook()
        on_pool_call.set(self._follow)
        function = self._function if is_async(self._function) else self._call_in_thread
        try:
            result = await run_callback_raising_exit(function)
        except (Exception, SystemExit, asyncio.CancelledError) as error:  # noqa: BLE001 - user code
            if is_cancelling():
                return asyncio.CancelledError()
            return error
        return _FailedError("`health` returned False") if result is False else None


class _FailedError(Exception):
    """A failure without an exception of the program."""


class HealthCheck:
    """The results of one process's `health` function."""

    def __init__(self, function: HealthFunction, clock: Callable[[], float]) -> None:
        validate_health(function)
        self.failing_since = math.inf
        self.on_change: Callable[[], object] = lambda: None
        """Called for the first result, and when the check begins or ceases to fail."""
        self._function: Final = function
        self._clock: Final = clock
        self._passed_at: float | None = None
        self._error = ""
        self._hung: list[_Call] = []
        self._stopped_at = math.inf
        self._calls: asyncio.Task[None] | None = None

    @property
    def has_passed(self) -> bool:
        """Whether any call has passed."""
        return self._passed_at is not None

    @property
    def is_failing(self) -> bool:
        """Whether the last call has failed."""
        return self.failing_since < math.inf

    @property
    def has_result(self) -> bool:
        """Whether the first call has ended, or is out of time."""
        return self.has_passed or self.is_failing

    def report(self, now: float) -> HealthReport:
        """Return the heartbeat's field."""
        worked_s = None if self._passed_at is None else max(0.0, round(now - self._passed_at, 3))
        if not self.is_failing:
            return HealthReport(worked_s)
        failing_s = min(now, self._stopped_at) - self.failing_since
        return HealthReport(worked_s, max(0.0, round(failing_s, 3)), self._error)

    def stop(self) -> None:
        """Cancel `run`, because an exiting program may close what the function uses.

        The last result stays. If that is a failure, its reported duration no longer grows.
        """
        self._stopped_at = min(self._stopped_at, self._clock())
        if self._calls is not None:
            self._calls.cancel()

    async def run(self) -> None:
        """Call the function until `stop`. This needs a task of its own."""
        self._calls = asyncio.current_task()
        while self._stopped_at == math.inf:
            began_at, call = self._clock(), _Call(self._function)
            try:
                await asyncio.wait({call.task}, timeout=TIMEOUT_S)
            finally:
                is_late = call.task.cancel()
            if is_late or call.task.cancelled():
                error = _FailedError(f"`health` did not return within {TIMEOUT_S:g} s")
                self._record(error, began_at)
            else:
                self._record(call.task.result(), began_at)
            await asyncio.sleep(max(0.0, began_at + INTERVAL_S - self._clock()))
            if self.is_failing:  # the program's own timeout can leave a thread behind too
                await self._wait_for(call)

    async def _wait_for(self, call: _Call) -> None:
        self._hung = [earlier for earlier in self._hung if not earlier.is_over]
        ends_at = self._clock() + HUNG_WAIT_S * _HUNG_WAIT_GROWTH ** len(self._hung)
        while not call.is_over and self._clock() < ends_at:  # noqa: ASYNC110 - threads end it
            await asyncio.sleep(INTERVAL_S / 3)
        self._hung.append(call)

    def _record(self, error: BaseException | None, began_at: float) -> None:
        fails = error is not None
        has_changed = not self.has_result or fails != self.is_failing
        if error is None:
            if self.is_failing:
                _log.info("health_check_passed failed_s=%.0f", self._clock() - self.failing_since)
            self._passed_at, self.failing_since = self._clock(), math.inf
        else:
            is_own = isinstance(error, _FailedError)
            text = str(error) if is_own else error_text(error)
            if has_changed:
                _log.warning("health_check_failed error=%r", text, exc_info=not is_own and error)
            self._error = redacted(text)
            self.failing_since = min(self.failing_since, began_at)
        if has_changed:
            self.on_change()
