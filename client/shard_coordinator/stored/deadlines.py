"""Limits the waits for saves and deletions, with one timer for all of them."""

import asyncio
import contextvars
from collections import deque
from typing import Final

Waiter = asyncio.Future[Exception | None]

TIMED_OUT: Final = TimeoutError()
"""The result of a waiter whose time is up."""


class Deadlines:
    """All waits have the same limit, so they expire in the order in which they began."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s: Final = timeout_s
        self._loop: Final = asyncio.get_running_loop()
        self._waiters: Final = deque[tuple[float, Waiter]]()
        self._has_timer = False

    def add(self, waiter: Waiter) -> None:
        """Give the waiter the result `TIMED_OUT`, unless it gets another in time."""
        waiters, deadline = self._waiters, self._loop.time() + self._timeout_s
        while waiters and waiters[0][1].done():
            waiters.popleft()
        waiters.append((deadline, waiter))
        if not self._has_timer:
            self._expire_at(deadline)

    def _expire_at(self, deadline: float) -> None:
        self._has_timer = True
        self._loop.call_at(deadline, self._expire, deadline, context=contextvars.Context())

    def _expire(self, due_at: float) -> None:
        self._has_timer, now = False, max(due_at, self._loop.time())
        while self._waiters:
            deadline, waiter = self._waiters[0]
            if not waiter.done():
                if deadline > now:
                    self._expire_at(deadline)
                    return
                waiter.set_result(TIMED_OUT)
            self._waiters.popleft()
