"""Runs plain user functions in threads that later calls reuse.

To wake a thread, and to pass the GIL to it and back, costs more than most functions do. So a thread
that is awake takes one call after another. Before each, it makes sure that a second one is waking
up. That one gets the GIL as soon as the function blocks, or has computed for a moment. It then
wakes a thread for each call that still waits. If each thread woke only the next, the last call
would wait for the GIL once for each call before it.

A result or an error may refer to an object of its thread, such as a buffer in a `threading.local`,
which the thread's next call would overwrite. So unless the result is a constant, the thread is
*reserved* until the caller has had one step in which to read it.
"""

import asyncio
import contextlib
import contextvars
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from msgspec import Struct

from shard_coordinator._support.user_code.callbacks import (
    CallbackThread,
    Outcome,
    outcome_of,
    result_of,
)

_CONSTANTS: Final = frozenset({type(None), bool, int, float, str, bytes})


class _Call(Struct):
    function: Callable[[], object]
    waiter: asyncio.Future[Outcome]
    is_abandoned: bool = False  # by a caller that was cancelled
    is_over: bool = False
    reserved: CallbackThread | None = None


type _Report = tuple[CallbackThread, tuple[_Call, Outcome] | None]
"""A thread has ended a call, or has found no more."""


class ReusedThreads:
    """As many threads as there were calls at once, so no call waits. Use it from the event loop.

    Each call gets a copy of its caller's context variables, so it leaves none for the next. Wrap
    the function with one from `frameworks.calls`.
    """

    _loop: asyncio.AbstractEventLoop

    def __init__(self, *, waits_if_cancelled: bool = False) -> None:
        """With `waits_if_cancelled`, a cancelled call ends only with its function."""
        self._waits_if_cancelled: Final = waits_if_cancelled
        self._threads: Final[set[CallbackThread]] = set()
        self._open_count = 0  # of the calls that are not over, or have a reserved thread
        self._to_free: Final[list[CallbackThread]] = []  # reserved for the running step at most
        self._is_closed = False
        # The threads use these too, each in single atomic steps.
        self._queued: Final = deque[_Call]()
        self._reports: Final = deque[_Report]()
        self._idle: Final[list[CallbackThread]] = []
        self._waking: Final[set[CallbackThread]] = set()
        self._newest: CallbackThread | None = None  # while it runs the call that began last
        self._is_delivery_due = False

    async def run[T](self, function: Callable[[], T]) -> T:
        """Return the function's result."""
        loop = self._loop = asyncio.get_running_loop()
        if self._to_free:
            self._free_reserved()
        if self._open_count >= len(self._threads):
            await (thread := CallbackThread()).start()
            thread.mark_idle()
            self._threads.add(thread)
            self._idle.append(thread)
        call = _Call(partial(contextvars.copy_context().run, function), loop.create_future())
        self._open_count += 1
        self._queued.append(call)
        if self._is_closed:
            self.close()
        elif not self._waking:
            self._wake(1)
        try:
            outcome = await call.waiter
        except asyncio.CancelledError:
            call.is_abandoned = True
            if self._waits_if_cancelled and not (call.is_over or self._is_closed):
                call.waiter = loop.create_future()
                await call.waiter
            raise
        finally:
            if call.is_over and call.reserved is not None:
                if not self._to_free:
                    loop.call_soon(self._free_reserved)
                self._to_free.append(call.reserved)
        result: T = result_of(outcome)
        return result

    def close(self) -> None:
        """End the idle threads now, and the others after their calls."""
        self._is_closed = True
        self._idle.clear()
        while self._threads:
            thread = self._threads.pop()
            if self._queued:
                thread.post(partial(self._work, thread))
            thread.close()

    def _wake(self, count: int) -> bool:
        """Return whether so many threads are about to look for calls. Safe in any thread."""
        while len(self._waking) < count:
            try:
                thread = self._idle.pop()
            except IndexError:  # `_deliver` has not read their reports yet
                return False
            self._waking.add(thread)
            thread.post(partial(self._work, thread))
        return not self._is_closed  # `close` may have ended one before the `post`

    def _work(self, thread: CallbackThread) -> None:
        self._waking.discard(thread)
        if self._newest is not None:
            self._wake(len(self._queued) - 1)
        if self._reports:
            self._deliver_soon()
        while True:
            try:
                call = self._queued.popleft()
            except IndexError:
                break
            if (self._queued or self._reports) and not self._wake(1):
                self._deliver_soon()
            self._newest = thread
            result, error = outcome = outcome_of(call.function)
            if self._newest is thread:
                self._newest = None
            if call.is_abandoned or error is not None or type(result) not in _CONSTANTS:
                call.reserved = thread
                self._reports.append((thread, (call, outcome)))
                self._wake(len(self._queued))
                self._deliver_soon()
                return
            self._reports.append((thread, (call, outcome)))
        self._reports.append((thread, None))
        self._deliver_soon()

    def _deliver_soon(self) -> None:
        if not self._is_delivery_due:
            self._is_delivery_due = True
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                self._loop.call_soon_threadsafe(self._deliver)

    def _deliver(self) -> None:
        self._is_delivery_due = False
        for _ in range(len(self._reports)):
            thread, ended = self._reports.popleft()
            if ended is not None:
                self._end(thread, *ended)
                continue
            thread.mark_idle()
            if thread in self._threads:
                self._idle.append(thread)
        if self._queued:
            self._wake(1)

    def _end(self, thread: CallbackThread, call: _Call, outcome: Outcome) -> None:
        call.is_over = True
        if call.reserved is not None:
            thread.mark_idle()
        if call.is_abandoned:  # functions that have hung must leave no threads and connections
            call.reserved = None
            self._threads.discard(thread)
            thread.close()
        if call.reserved is None:
            self._open_count -= 1
        if not call.waiter.done():
            call.waiter.set_result(outcome)

    def _free_reserved(self) -> None:
        self._open_count -= len(self._to_free)
        self._idle.extend(thread for thread in self._to_free if thread in self._threads)
        self._to_free.clear()
        if self._queued:
            self._wake(1)
