"""Limits concurrent starts, and lets the shards that callers wait for go first."""

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable
from typing import Final


class StartQueue:
    """Gives turns in the order of arrival, except to shards that were promoted."""

    def __init__(self, slots: int) -> None:
        self._free = slots
        self._promoted: Final[OrderedDict[str, asyncio.Future[None]]] = OrderedDict()
        self._others: Final[OrderedDict[str, asyncio.Future[None]]] = OrderedDict()

    def promote(self, key: str) -> None:
        """Let the shard go before those that nobody waits for, if it is queued."""
        if key in self._others:
            self._promoted[key] = self._others.pop(key)

    @contextlib.asynccontextmanager
    async def turn(self, key: str, *, is_promoted: bool) -> AsyncIterator[Callable[[], None]]:
        """Wait for a free slot, and hold it until the block ends or calls the yielded function."""
        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        (self._promoted if is_promoted else self._others)[key] = granted
        self._grant()
        is_freed = False

        def free() -> None:
            nonlocal is_freed
            if not is_freed and not granted.cancelled():
                is_freed = True
                self._free += 1
                self._grant()

        try:
            await granted
            yield free
        finally:
            free()

    def _grant(self) -> None:
        while self._free and (queue := self._promoted or self._others):
            _, granted = queue.popitem(last=False)
            if not granted.cancelled():
                self._free -= 1
                granted.set_result(None)
