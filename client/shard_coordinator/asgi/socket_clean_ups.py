"""Keeps the clean-ups of many WebSocket handlers from blocking the worker at a stop.

A clean-up does not expect all members to be gone, and an error would skip its remaining steps. So
its sends are dropped without one. But their number grows with the square of the room's size, and
would block the worker until its lease is over. An error would not end them either, because many
handlers catch it for each member. So clean-ups begin in small batches, and are cancelled beyond a
limit. That limit is lower once an exit must save.
"""

import asyncio
from collections.abc import Callable
from typing import Final

_BATCH_MAX: Final = 10  # clean-ups that begin in one iteration of the event loop
_SHARED_MAX: Final = 250_000  # enough for a room of 700
_HURRIED_MAX: Final = 20_000  # enough for a room of 200
_OWN_MAX: Final = 10  # for each clean-up, so that a large room does not affect the small ones


class CleanUps:
    """The clean-ups of one shard, or of a worker's sessions."""

    __slots__ = ("_batch", "_shared_left", "is_exiting")

    def __init__(self, is_exiting: Callable[[], bool] = bool) -> None:
        self.is_exiting: Final = is_exiting
        """Whether the worker exits. Its server may then close some sockets before the stop does."""
        self._shared_left = _SHARED_MAX
        self._batch: asyncio.Semaphore | None = None  # most shards never need one

    async def wait_for_turn(self) -> None:
        """Wait until a handler may get its disconnect."""
        if self._batch is None:
            self._batch = asyncio.Semaphore(_BATCH_MAX)
        await self._batch.acquire()
        asyncio.get_running_loop().call_soon(self._batch.release)

    def hurry(self) -> None:
        """Admit fewer notices, because the process may be killed soon."""
        self._shared_left = min(self._shared_left, _HURRIED_MAX)

    def admit_notice(self, number: int) -> bool:
        """Count a clean-up's notice with that number. Return whether the clean-up may go on."""
        if number <= _OWN_MAX:
            return True
        self._shared_left -= 1
        return self._shared_left >= 0
