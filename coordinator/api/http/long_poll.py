"""Long polls, with a limit on their number and jittered timeouts.

A commit wakes only the polls that it concerns, in batches. All large responses share one time
budget, for which heartbeats do not wait.

Every router gets every change, so new and ended shards are combined while they arrive quickly.
Moves and failovers are never delayed, because they would misdirect requests. A poll may end early
but never late, because clients derive their timeouts from its wait.
"""

import asyncio
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from aiohttp import web

from coordinator.api.http.cursor import Cursor
from coordinator.api.http.pacer import ResponsePacer
from coordinator.api.http.problems import ApiError
from coordinator.api.http.reserve import IN_RESERVE
from coordinator.core.tracking.admission.connection_budget import ConnectionBudget
from coordinator.store.watches import Topic, Watch, Watches

CATCH_UP_S: Final = 1.0
"""How long a client that is ahead of this node waits for it to catch up."""
JITTER: Final = 1 / 16
"""Waits end early by up to this fraction, so that clients do not all poll again at once."""
ALIGN_S: Final = 0.1
ALIGN_WAITERS_MAX: Final = 1_024
"""The most waiters for which timeouts are aligned to multiples of `ALIGN_S`, within their jitter.
Aligned polls end together, which helps because waking an idle process costs more than a response.
With more waiters, the bursts would be too large."""


class Poll:
    """A long poll that waits on a callback instead of in a task."""

    __slots__ = ("_release", "_watch")

    def __init__(self, watch: Watch, release: Callable[[], None]) -> None:
        self._watch = watch
        self._release: Callable[[], None] | None = release

    @property
    def is_open(self) -> bool:
        """Whether the poll is still waiting."""
        return self._release is not None

    def forget(self) -> None:
        """Cancel the poll and free its slot."""
        release, self._release = self._release, None
        if release is not None:
            self._watch.end()
            release()


class LongPolls:
    """The open long polls of a node."""

    def __init__(self, watches: Watches, budget: ConnectionBudget, rng: random.Random) -> None:
        self._watches = watches
        self.budget: Final = budget
        self.pacer: Final = ResponsePacer()
        self._rng = rng
        self.has_room: Callable[[], bool] = lambda: True
        """Whether the node can spare a connection for a poll that any other node could serve."""

    @property
    def count(self) -> int:
        """The number of open polls."""
        return self.budget.polls

    async def changed(
        self, request: web.BaseRequest, topic: Topic, seen: int, wait_s: float
    ) -> bool:
        """Wait for the topic to pass revision `seen`, and return False on timeout.

        Raises `ApiError` if no slot is free or the node is stopping.
        """
        self._require_room(is_in_reserve=IN_RESERVE in request)
        with self.slot():
            has_changed = await self._watches.wait(topic, seen, self._jittered_s(wait_s))
            if not has_changed and self._watches.is_closed:
                raise ApiError("shutting_down", "the node is stopping; retry on another node")
            return has_changed

    def begin(
        self, topic: Topic, seen: int, wait_s: float, callback: Callable[[bool], None]
    ) -> Poll:
        """Start a wait without a task.

        `callback` receives False on timeout, and True if the topic changed or the node is stopping.
        """
        self._require_room()
        self._acquire_slot()
        watch = self._watches.begin(topic, seen, self._jittered_s(wait_s))
        poll = Poll(watch, self._release_slot)

        def on_done(changed: asyncio.Future[bool]) -> None:
            # If the poll was cancelled after it woke, its connection may have a new request.
            if poll.is_open:
                poll.forget()
                callback(changed.result() or self._watches.is_closed)

        watch.result.add_done_callback(on_done)
        return poll

    def _jittered_s(self, wait_s: float) -> float:
        early_s = wait_s * JITTER
        if early_s < ALIGN_S or self.count > ALIGN_WAITERS_MAX:
            return wait_s - early_s * self._rng.random()
        wait_s -= (early_s - ALIGN_S) * self._rng.random()
        return wait_s - (asyncio.get_running_loop().time() + wait_s) % ALIGN_S

    async def caught_up(self, namespace: str, cursor: Cursor) -> bool:
        """Wait up to `CATCH_UP_S` for this node to reach a cursor, and return whether it did."""
        with self.slot():
            return await self._watches.wait((namespace, None), cursor.revision - 1, CATCH_UP_S)

    def release(self) -> None:
        """End all waits and reject new ones."""
        self._watches.close()

    @contextmanager
    def slot(self) -> Iterator[None]:
        """Hold a waiter slot. Raises `ApiError` if none is free or the node is stopping."""
        self._acquire_slot()
        try:
            yield
        finally:
            self._release_slot()

    def _require_room(self, *, is_in_reserve: bool = False) -> None:
        if is_in_reserve or not self.has_room():
            raise ApiError(
                "too_many_waiters",
                "this node has no connection left for a long poll; poll another node",
                close_connection=True,
            )

    def _acquire_slot(self) -> None:
        if self._watches.is_closed:
            raise ApiError("shutting_down", "the node is stopping; retry on another node")
        if self.count >= self.budget.polls_max:
            raise ApiError("too_many_waiters", f"{self.count} long polls are open on this node")
        self.budget.polls += 1

    def _release_slot(self) -> None:
        self.budget.polls -= 1
