"""Lets threads wait for coroutines on an event loop.

`asyncio.run_coroutine_threadsafe` wakes the loop for each call, and chains two futures. That costs
more than a small typed call does. Here, the calls that arrive together share one wake-up.
"""

import asyncio
import concurrent.futures
import contextvars
import threading
from collections import deque
from collections.abc import Coroutine
from typing import Any, Final


class _Call:
    __slots__ = ("_context", "_work", "running", "task")

    task: asyncio.Task[Any]

    def __init__(self, work: Coroutine[Any, Any, Any]) -> None:
        self._work: Final = work
        self._context: Final = contextvars.copy_context()
        self.running: Final = threading.Lock()
        self.running.acquire()

    def begin(self, loop: asyncio.AbstractEventLoop) -> None:
        """The task is not eager, so it follows the callbacks that its thread has scheduled."""
        self.task = loop.create_task(self._work, context=self._context)
        self.task.add_done_callback(self._end)

    def _end(self, task: asyncio.Task[Any]) -> None:
        if not task.cancelled():
            task.exception()  # or asyncio would log it, if the thread has left
        self.running.release()

    def cancel(self) -> None:
        if hasattr(self, "task"):  # unless its thread was interrupted before it queued the call
            self.task.cancel()


class BlockingCalls:
    """Use it in any thread but that of the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop: Final = loop
        self._queued: Final = deque[_Call]()
        self._waker: int | None = None  # the thread that wakes the loop for these calls

    def run[R](self, work: Coroutine[Any, Any, R]) -> R:
        """Return the coroutine's result. It runs in a copy of the caller's context."""
        call, thread = _Call(work), threading.get_ident()
        try:
            self._queued.append(call)
            # A signal handler cannot rely on the code that it has interrupted. Nor can a thread
            # that the handler waits for, so none relies on the main thread.
            if self._waker in (None, thread):
                if thread != threading.main_thread().ident:
                    self._waker = thread
                self._loop.call_soon_threadsafe(self._begin, context=contextvars.Context())
            call.running.acquire()
        except BaseException:  # such as KeyboardInterrupt, which may have prevented the wake-up
            self._loop.call_soon_threadsafe(self._begin)
            self._loop.call_soon_threadsafe(call.cancel)
            raise
        if call.task.cancelled():
            raise concurrent.futures.CancelledError
        result: R = call.task.result()
        return result

    def _begin(self) -> None:
        self._waker = None
        for _ in range(len(self._queued)):
            self._queued.popleft().begin(self._loop)
