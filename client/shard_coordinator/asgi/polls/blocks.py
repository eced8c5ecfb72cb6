"""Lets a poll hand out an item that it has taken just as its shard began to stop."""

import asyncio
import weakref
from collections.abc import Callable
from typing import Final

from shard_coordinator.executor.deadlines import MESSAGE_S
from shard_coordinator.ownership.activity import Activity, Use


class PollBlocks:
    """The `in_use` blocks of a poll, of which one may begin after its shard has begun to stop.

    A poll is not work, so a stop can begin just before it takes an item. Refusing the block in
    which it hands that item out would lose it. The shard serves no requests during such a *late*
    block, so there are two limits. Only blocks during it may follow, or a loop of blocks would
    never end. And it has only the time of a WebSocket's message, because it may be waiting for an
    item that no request can add any more.
    """

    def __init__(self, activity: Activity, is_running: Callable[[], bool]) -> None:
        self._activity: Final = activity
        self._is_running: Final = weakref.WeakMethod(is_running)  # or they would form a cycle
        self._loop: Final = asyncio.get_running_loop()
        self.late: Use | None = None

    def admit_late(self, block: Use) -> bool:
        """Decide whether a block begins although its shard is stopping. Called in its thread."""
        is_running = self._is_running()
        if not (is_running and is_running()):
            return False
        if self.late is None:
            self.late = block
            self._loop.call_soon_threadsafe(self._loop.call_later, MESSAGE_S, block.interrupt)
        return self._activity.is_open(self.late)
