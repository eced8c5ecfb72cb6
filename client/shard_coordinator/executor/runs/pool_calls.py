"""Follows a call in a thread pool, which goes on when the task that awaits it is cancelled.

A stop must wait for a call that it has taken from its task, but not for a library's endless one
that the task has only started. A cancelled future shows the first kind, except that
`asyncio.shield` and `asyncio.wait` cancel nothing. They remove their callback from the future.
"""

import asyncio
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from shard_coordinator.executor.deadlines import NEVER


@dataclass
class PoolCall:
    """A function that runs in a pool."""

    name: str
    result: weakref.ref[asyncio.Future[Any]]  # or the task that awaits it, if anyio hides it
    is_from_clean_up: bool
    abandoned_at: float = NEVER  # since when no task has awaited it
    has_outlasted_a_wait: bool = False
    is_reported: bool = False


def watch_waits(
    future: asyncio.Future[Any], on_left: Callable[[asyncio.Future[Any]], object]
) -> None:
    """Call `on_left` whenever a wait for the future ends before the future does."""
    reference: Any = weakref.ref(future)  # a cycle would delay the log of an unretrieved error

    def remove_done_callback(callback: Any, /) -> int:
        watched: asyncio.Future[Any] = reference()
        if not watched.done():
            on_left(watched)
        return type(watched).remove_done_callback(watched, callback)

    future.remove_done_callback = remove_done_callback  # type: ignore[method-assign]
