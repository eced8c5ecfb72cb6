"""Lets the transactions of each key run one at a time, in the order in which they arrive."""

import asyncio
from collections.abc import Callable
from typing import Final


class _Queue:
    __slots__ = ("length", "lock")

    def __init__(self) -> None:
        self.lock: Final = asyncio.Lock()
        self.length = 0  # with the one that has the turn


class Turns:
    """The queues of one shard. A key has one only while it has a transaction."""

    __slots__ = ("_queues",)

    def __init__(self) -> None:
        self._queues: Final[dict[str, _Queue]] = {}

    async def take(self, key: str, timeout_s: float, on_wait: Callable[[], object] | None) -> None:
        """Wait for the key's turn. Raises TimeoutError."""
        queue = self._queues.get(key) or self._queues.setdefault(key, _Queue())
        queue.length += 1
        try:
            if queue.length == 1:  # most need no timer
                await queue.lock.acquire()
                return
            if on_wait is not None:
                on_wait()
            async with asyncio.timeout(timeout_s):
                await queue.lock.acquire()
        except BaseException:
            self._leave(key, queue)
            raise

    def release(self, key: str) -> None:
        """Let the next one begin."""
        queue = self._queues[key]
        queue.lock.release()
        self._leave(key, queue)

    def _leave(self, key: str, queue: _Queue) -> None:
        queue.length -= 1
        if not queue.length:
            del self._queues[key]
