"""Runs user callbacks: coroutines on the event loop, and plain functions in threads."""

import asyncio
import contextlib
import contextvars
import functools
import inspect
import logging
import queue
import threading
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final

from shard_coordinator._support.frameworks.calls import call_with_own_state
from shard_coordinator._support.frameworks.loaded import loaded_frameworks
from shard_coordinator._support.tasks import is_cancelling
from shard_coordinator._support.user_code import pacing
from shard_coordinator._support.user_code.exits import pass_exit_on
from shard_coordinator._support.user_code.thread_cpu import known_threads

_log: Final = logging.getLogger("shard_coordinator.callbacks")

THREAD_NAME: Final = "shard-callback"  # while it runs one; virtual time waits for these threads
_IDLE_THREAD_NAME: Final = "shard-idle"
THREAD_RETRY_S: Final = 0.5  # delay before retrying when no thread can be started

type Outcome = tuple[Any, BaseException | None]


def is_async(function: Callable[..., object]) -> bool:
    """Whether the callable is a coroutine function or has an async `__call__`."""
    method = getattr(function, "__call__", None)  # noqa: B004 - not a test for a callable
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(method)


async def run_callback[**P, T](
    function: Callable[P, Awaitable[T] | T], *args: P.args, **kwargs: P.kwargs
) -> T:
    """Run a plain or async callback and return its result."""
    with exit_as_error():
        return await run_callback_raising_exit(function, *args, **kwargs)


async def run_callback_raising_exit[**P, T](
    function: Callable[P, Awaitable[T] | T], *args: P.args, **kwargs: P.kwargs
) -> T:
    """Like `run_callback`, for a caller that contains the `SystemExit` of async code."""
    if is_async(function):
        result = function(*args, **kwargs)
    else:
        context, call = contextvars.copy_context(), functools.partial(function, *args, **kwargs)
        with contextlib.closing(CallbackThread()) as thread:
            result = await thread.run(lambda: context.run(call_with_own_state, call))
    return await pacing.paced(result) if inspect.isawaitable(result) else result


@contextlib.contextmanager
def exit_as_error() -> Iterator[None]:
    """Make `sys.exit()` in async user code an ordinary failure, and call `pass_exit_on`."""
    try:
        yield
    except SystemExit as error:
        pass_exit_on(error)
        raise _failure_of(error) from error


def _failure_of(error: BaseException) -> RuntimeError:
    return RuntimeError(f"{type(error).__name__} in a callback: {error}")


def outcome_of(function: Callable[[], object]) -> Outcome:
    """Call a function in a callback's thread. Return its result and its error."""
    try:
        return function(), None
    except BaseException as error:  # noqa: BLE001 - re-raised on the event loop
        return None, error
    finally:
        known_threads.add_current()


def result_of(outcome: Outcome) -> Any:
    """Return the result, or raise the error."""
    result, failure = outcome
    if isinstance(failure, Exception):
        raise failure
    if failure is not None:  # SystemExit in a thread must not end the process
        raise _failure_of(failure)
    return result


async def catch_callback(
    call: Awaitable[object], function: object, shard: object
) -> BaseException | None:
    """Await a call of the user's `function`. Return None, or log its exception and return it.

    If `shard` is a `Shard`, the log record includes its namespace and key.
    """
    try:
        await call
    except (Exception, asyncio.CancelledError) as error:
        is_cancellation = isinstance(error, asyncio.CancelledError)
        if is_cancellation and is_cancelling():
            raise
        _log.exception(
            "callback_failed callback=%s namespace=%s shard=%s",
            getattr(function, "__name__", function),
            getattr(shard, "namespace", "-"),
            getattr(shard, "key", "-"),
        )
        return asyncio.CancelledError("the callback cancelled itself") if is_cancellation else error
    return None


class CallbackThread:
    """A daemon thread that runs one function at a time. Use it from the event loop.

    Unlike in a `ThreadPoolExecutor`, a hung function does not keep the process alive.
    """

    def __init__(self) -> None:
        self.is_hung = False  # until the current function returns
        self._loop: Final = asyncio.get_running_loop()
        self._queue: Final[queue.SimpleQueue[Callable[[], None] | None]] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None
        self._busy_since: float | None = None
        self._free_or_hung: Final = asyncio.Event()

    @property
    def is_busy(self) -> bool:
        """Whether a function is running, even if its caller was cancelled."""
        return self._busy_since is not None

    def mark_if_hung(self, limit_s: float) -> None:
        """Set `is_hung` if the current function has run for `limit_s`."""
        if self._busy_since is not None and self._loop.time() - self._busy_since >= limit_s:
            self.is_hung = True
            self._free_or_hung.set()

    async def wait_until_free(self) -> bool:
        """Wait until `run` may be called. Return False if the current function hangs."""
        while self.is_busy and not self.is_hung:
            await self._free_or_hung.wait()
        return not self.is_busy

    def _set_free(self) -> None:
        self._busy_since, self.is_hung = None, False
        self._free_or_hung.set()

    def close(self, last: Callable[[], None] | None = None) -> None:
        """End the thread after its current function, and after `last`, which must not raise."""
        if last is not None:
            self._queue.put(last)
        self._queue.put(None)

    async def run[T](self, function: Callable[[], T]) -> T:
        """Return the function's result. The thread must not be busy."""
        pacer, run = pacing.current.get(), self.run_unpaced
        return await (run(function) if pacer is None else pacer.call(function, run))

    async def run_unpaced[T](self, function: Callable[[], T]) -> T:
        """`run` for a function that runs for long, which the pacer's checks would slow down."""
        self._busy_since = self._loop.time()
        self._free_or_hung.clear()
        try:
            await self.start()
        except asyncio.CancelledError:
            self._set_free()
            raise
        waiter: asyncio.Future[Outcome] = self._loop.create_future()

        def deliver(outcome: Outcome) -> None:
            self.mark_idle()
            if not waiter.done():
                waiter.set_result(outcome)
            self._set_free()

        def work() -> None:
            outcome = outcome_of(function)
            try:
                self._loop.call_soon_threadsafe(deliver, outcome)
            except RuntimeError:  # the event loop is closed
                _log.debug("callback_outlived_loop callback=%r", function)

        self.post(work)
        result: T = result_of(await waiter)
        return result

    async def start(self) -> None:
        """Start the thread, unless it runs."""
        self._thread = self._thread or await pacing.paced(self._start())

    def post(self, work: Callable[[], None]) -> None:
        """Give the started thread a function that raises nothing. Safe in any thread."""
        self._name(THREAD_NAME)
        self._queue.put(work)

    def mark_idle(self) -> None:
        """Record that the event loop has the outcome of all that was posted."""
        self._name(_IDLE_THREAD_NAME)

    def _name(self, name: str) -> None:
        if self._thread is not None:
            self._thread.name = name

    async def _start(self) -> threading.Thread:
        # Keep trying: a callback that never ran must not be reported as finished or failed.
        while True:
            thread = threading.Thread(target=self._work, name=THREAD_NAME, daemon=True)
            try:
                thread.start()
            except RuntimeError as error:  # the thread limit was reached
                _log.error("callback_waits_for_a_thread error=%s", error)
                await asyncio.sleep(THREAD_RETRY_S)
            else:
                return thread

    def _work(self) -> None:
        known_threads.add_current()
        while work := self._queue.get():
            work()
            del work  # an idle thread must not keep a stopped shard's state alive
        for framework in loaded_frameworks():
            framework.end_thread()
