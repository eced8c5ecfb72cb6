"""Calls a function after an event or at a time, so that nothing has to poll."""

import asyncio
import contextlib
import contextvars
import math
import threading
from collections.abc import Callable
from typing import Final

_DELAY_MIN_S: Final = 0.001  # a timer can fire just before its time on another clock


class Alarm:
    """Calls `review` on the event loop, in the context in which the alarm was created."""

    __slots__ = ("_context", "_is_due", "_loop", "_review", "_thread", "_timer")

    def __init__(self, review: Callable[[], object]) -> None:
        self._review: Final = review
        self._loop: Final = asyncio.get_running_loop()
        self._thread: Final = threading.get_ident()
        self._context: Final = contextvars.copy_context()
        self._timer: asyncio.TimerHandle | None = None
        self._is_due = False

    def wake(self) -> None:
        """Call it soon, once for all calls until then. Safe in any thread.

        A task that the caller starts before its next `await` runs first.
        """
        if not self._is_due:
            self._is_due = True
            loop = self._loop
            is_on_loop = threading.get_ident() == self._thread  # which saves a system call
            schedule = loop.call_soon if is_on_loop else loop.call_soon_threadsafe
            with contextlib.suppress(RuntimeError):  # the event loop has closed
                schedule(loop.call_soon, self._call, context=self._context)

    def set(self, delay_s: float) -> None:
        """Replace the timer. An infinite delay removes it."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if delay_s < math.inf:
            delay_s = max(delay_s, _DELAY_MIN_S)
            self._timer = self._loop.call_later(delay_s, self._review, context=self._context)

    def _call(self) -> None:
        self._is_due = False
        self._review()
