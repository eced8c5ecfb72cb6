"""Limits how many plain handlers run at a time.

A shard gets only some of the threads, so that a slow key delays no other. Each depth in a chain of
calls has limits of its own. With shared ones, handlers that wait for calls of their own could take
all the threads that those calls need. Likewise, reads have their own where writes hold theirs at a
gate; see `gates.py`.
"""

import asyncio
import weakref
from typing import Final

THREADS_MAX: Final = 64
SHARD_THREADS_MAX: Final = 8


class ThreadLimits:
    """The limits of one executor."""

    def __init__(self) -> None:
        self._limits: Final = weakref.WeakValueDictionary[
            tuple[int, bool, str | None], asyncio.Semaphore
        ]()

    def turn(self, depth: int, key: str, *, passes_gate: bool = False) -> Turn:
        """Return one call's claim on a thread."""
        limit = self._limits.setdefault
        of_shard = limit((depth, passes_gate, key), asyncio.Semaphore(SHARD_THREADS_MAX))
        of_all = limit((depth, passes_gate, None), asyncio.Semaphore(THREADS_MAX))
        return Turn(of_shard, of_all)


class Turn:
    """A claim on a thread. Call `end` in any case."""

    def __init__(self, *limits: asyncio.Semaphore) -> None:
        self._limits: Final = limits
        self._held: Final[list[asyncio.Semaphore]] = []

    async def wait(self) -> None:
        """Wait until the handler may run."""
        for limit in self._limits:
            await limit.acquire()
            self._held.append(limit)

    def end(self) -> None:
        """Let the next handler run. Further calls have no effect."""
        while self._held:
            self._held.pop().release()
