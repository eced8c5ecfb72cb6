"""Keeps the clean-ups of many WebSocket handlers from blocking the worker at a stop.

A clean-up does not expect all members to be gone, and an error would skip its remaining steps. So
its sends are dropped without one. But their number grows with the square of the room's size, and
would block the worker until its lease is over. An error would not end them either, because many
handlers catch it for each member. So clean-ups begin in small batches, and are cancelled beyond a
limit. That limit is lower once an exit must save.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from shard_coordinator.asgi.base.counts import RequestCounts

_log: Final = logging.getLogger("shard_coordinator.asgi")

_BATCH_MAX: Final = 10  # clean-ups that begin in one iteration of the event loop
_INDIRECT_ITERATIONS: Final = 10  # Channels passes a disconnect through a task and a thread
_SHARED_MAX: Final = 250_000  # enough for a room of 700
_HURRIED_MAX: Final = 20_000  # enough for a room of 200
_OWN_MAX: Final = 10  # for each clean-up, so that a large room does not affect the small ones


class CleanUps:
    """The clean-ups of one shard, or of a worker's sessions."""

    __slots__ = ("_batch", "_counts", "_has_logged", "_shared_left", "is_exiting")

    def __init__(
        self, counts: RequestCounts, is_exiting: Callable[[], bool] = lambda: False
    ) -> None:
        self._counts: Final = counts
        self.is_exiting: Final = is_exiting
        """Whether the worker exits. Its server may then close some sockets before the stop does."""
        self._shared_left = _SHARED_MAX
        self._has_logged = False
        self._batch: asyncio.Semaphore | None = None  # most shards never need one

    async def wait_for_turn(self, *, is_indirect: bool) -> None:
        """Wait until a handler may get its disconnect.

        If `is_indirect`, the disconnect needs several iterations to reach the handler, so the turn
        lasts for those. Otherwise the earlier batches would run meanwhile, and use up its time.
        """
        if self._batch is None:
            self._batch = asyncio.Semaphore(_BATCH_MAX)
        await self._batch.acquire()
        _call_after(_INDIRECT_ITERATIONS if is_indirect else 1, self._batch.release)

    def hurry(self) -> None:
        """Admit fewer sends, because the process may be killed soon."""
        self._shared_left = min(self._shared_left, _HURRIED_MAX)

    def reset(self) -> None:
        """Give the next stop the whole limit, once the clean-ups of a withdrawn one have begun."""
        is_queue_empty = self._batch is None or not self._batch.locked()
        if is_queue_empty and not self.is_exiting():
            self._shared_left, self._has_logged = _SHARED_MAX, False

    def admit_send(self, number: int) -> bool:
        """Count a clean-up's send with that number. Return whether the clean-up may go on."""
        if number <= _OWN_MAX:
            return True
        self._shared_left -= 1
        return self._shared_left >= 0

    def report_cancellation(self, path: str, reason: str) -> None:
        """Count a cancelled clean-up, and log the stop's first one."""
        self._counts.count_cancelled_clean_up()
        if not self._has_logged:
            self._has_logged = True
            _log.warning(
                "websocket_clean_up_cancelled path=%r reason=%r hint=%s",
                path,
                reason,
                "change the state first after a disconnect; this stop's others are only counted",
            )


def _call_after(iterations: int, callback: Callable[[], None]) -> None:
    if iterations:
        asyncio.get_running_loop().call_soon(_call_after, iterations - 1, callback)
    else:
        callback()
