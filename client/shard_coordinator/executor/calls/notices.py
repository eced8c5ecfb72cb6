"""Tells the owners of keys that messages are due, which also starts the keys that do not run.

A *notice* is a call without a request. Its owner then reads the key's messages from the table, so
a notice may be lost or repeated without harm, and the nodes need not know of any message.
"""

import asyncio
import contextlib
import contextvars
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from shard_coordinator import errors
from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator.executor.calls.failures import text_of
from shard_coordinator.ownership.messages import CLAIMS_MAX
from shard_coordinator.routing.methods import Method
from shard_coordinator.routing.router import Router

NOTICE: Final = Method[None, None]("(messages)", read_only=True)

_TIMEOUT_S: Final = 10.0
_OPEN_MAX: Final = 10 * CLAIMS_MAX  # beyond this, new messages are left to the claims
_CAUSES_MAX: Final = 3  # that are recorded for one batch


class Notices:
    """Those that one executor sends."""

    def __init__(
        self, router: Router, explain: Callable[[list[str], str], Awaitable[object]]
    ) -> None:
        self._router: Final = router
        self._explain: Final = explain
        self._loop: Final = asyncio.get_running_loop()
        self._context: Final = contextvars.copy_context()
        self._tasks: Final[set[asyncio.Task[None]]] = set()
        self._gathered: dict[str, None] = {}
        self._open_count = 0
        self._is_closed = False

    @property
    def is_idle(self) -> bool:
        """Whether all have ended."""
        return not (self._tasks or self._gathered)

    def send_soon(self, key: str) -> None:
        """Send one with the others of this iteration of the event loop, if there is room."""
        if self._open_count + len(self._gathered) < _OPEN_MAX:
            if not self._gathered:
                self._loop.call_soon(self._send_gathered, context=self._context)
            self._gathered[key] = None

    def _send_gathered(self) -> None:
        keys, self._gathered = self._gathered, {}
        self.send(keys)

    def send(self, keys: Iterable[str]) -> asyncio.Task[None] | None:
        """Return a task that ends once each owner has had a round for its key, or has failed."""
        if self._is_closed or not (requests := dict.fromkeys(keys)):
            return None
        self._open_count += len(requests)
        task = asyncio.Task(self._send(requests), loop=self._loop, context=self._context.copy())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _send(self, requests: dict[str, None]) -> None:
        try:
            results = await self._router.ask_many(requests, NOTICE, timeout_s=_TIMEOUT_S)
        finally:
            self._open_count -= len(requests)
        keys_by_cause = defaultdict[type, list[str]](list)
        for key, error in results.errors.items():
            if not isinstance(error, errors.OutcomeUnknown):  # its owner is busy, or has died
                keys_by_cause[type(error)].append(key)
        for keys in list(keys_by_cause.values())[:_CAUSES_MAX]:
            text = text_of(results.errors[keys[0]]).replace(repr(keys[0]), "its key")
            with contextlib.suppress(Exception):  # the polls report the database's failures
                await self._explain(keys, text)

    async def close(self) -> None:
        """Cancel them."""
        self._is_closed = True
        await cancel_tasks(list(self._tasks))
