"""Runs plain user functions in threads that later calls reuse."""

import contextvars
from collections.abc import Callable
from functools import partial
from typing import Final

from shard_coordinator._support.user_code.callbacks import CallbackThread


class ReusedThreads:
    """As many threads as there were calls at once, so no call waits. Use it from the event loop.

    Each call gets a copy of its caller's context variables, so it leaves none for the next. Wrap
    the function with one from `frameworks.calls`.
    """

    def __init__(self, *, waits_if_cancelled: bool = False) -> None:
        """With `waits_if_cancelled`, a cancelled call ends only with its function."""
        self._waits_if_cancelled: Final = waits_if_cancelled
        self._idle: Final[list[CallbackThread]] = []
        self._is_closed = False

    async def run[T](self, function: Callable[[], T]) -> T:
        """Return the function's result."""
        thread = self._idle.pop() if self._idle else CallbackThread()
        try:
            return await thread.run_unpaced(partial(contextvars.copy_context().run, function))
        finally:
            if thread.is_busy or self._is_closed:
                thread.close()
                if self._waits_if_cancelled and not self._is_closed:
                    await thread.wait_until_free()
            else:
                self._idle.append(thread)

    def close(self) -> None:
        """End the idle threads now, and the others after their calls."""
        self._is_closed = True
        while self._idle:
            self._idle.pop().close()
