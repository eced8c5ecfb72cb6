"""Limits how many plain handlers run at a time.

A shard gets only some of the threads, so that a slow key delays no other. Each depth in a chain of
calls has limits of its own. With shared ones, handlers that wait for calls of their own could take
all the threads that those calls need. Likewise, reads have their own where writes hold theirs at a
gate; see `gates.py`.
"""

import asyncio
from typing import Final

THREADS_MAX: Final = 64
SHARD_THREADS_MAX: Final = 8

type _Name = tuple[int, bool, str | None]  # the key is None in a limit for all shards


class _Limit(asyncio.Semaphore):
    turn_count = 0  # of those that hold it or wait for it


class ThreadLimits:
    """The limits of one executor. Only those that some turn uses exist."""

    def __init__(self) -> None:
        self._limits: Final[dict[_Name, _Limit]] = {}

    def turn(self, depth: int, key: str, *, passes_gate: bool = False) -> Turn:
        """Return one call's claim on a thread."""
        return Turn(self._limits, (depth, passes_gate, key), (depth, passes_gate, None))


class Turn:
    """A claim on a thread. Call `end` in any case."""

    __slots__ = ("_held", "_limits", "_wanted")

    def __init__(self, limits: dict[_Name, _Limit], of_shard: _Name, of_all: _Name) -> None:
        self._limits: Final = limits
        self._wanted: Final = (of_shard, SHARD_THREADS_MAX), (of_all, THREADS_MAX)
        self._held: Final[list[_Name]] = []

    async def wait(self) -> None:
        """Wait until the handler may run."""
        for name, size in self._wanted:
            if (limit := self._limits.get(name)) is None:
                limit = self._limits[name] = _Limit(size)
            limit.turn_count += 1
            try:
                await limit.acquire()
            except BaseException:
                self._leave(name)
                raise
            self._held.append(name)

    def end(self) -> None:
        """Let the next handler run. Further calls have no effect."""
        while self._held:
            self._leave(self._held.pop()).release()

    def _leave(self, name: _Name) -> _Limit:
        limit = self._limits[name]
        limit.turn_count -= 1
        if not limit.turn_count:
            del self._limits[name]
        return limit
