"""Caches response bodies that are expensive to build."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from typing import Final

from coordinator.runtime.clock import Clock
from shard_coordinator._support.tasks import shielded

TTL_FACTOR: Final = 10.0
"""An entry lives this many times its build time, so rebuilding takes at most a tenth of the CPU."""

ENTRIES_MAX: Final = 64
"""The most cached responses. There is typically one per namespace being viewed, each up to
300 KB."""


class ResponseCache:
    """A cache in which concurrent requests for a key share one build."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._entries: dict[Hashable, tuple[float, bytes]] = {}
        self._building: dict[Hashable, asyncio.Task[bytes]] = {}

    async def get(self, key: Hashable, build: Callable[[], Awaitable[bytes]]) -> bytes:
        """Return the cached body, building it if it is missing or expired."""
        expires_at, body = self._entries.get(key, (0.0, b""))
        if self._clock.monotonic() < expires_at:
            return body
        task = self._building.get(key)
        if task is None:
            task = asyncio.get_running_loop().create_task(self._build(key, build))
            self._building[key] = task
            task.add_done_callback(lambda _: self._building.pop(key, None))
        # One client's disconnect must not cancel the shared build.
        return await shielded(task)

    async def _build(self, key: Hashable, build: Callable[[], Awaitable[bytes]]) -> bytes:
        started_at = self._clock.monotonic()
        body = await build()
        now = self._clock.monotonic()
        self._entries.pop(key, None)
        while len(self._entries) >= ENTRIES_MAX:
            self._entries.pop(next(iter(self._entries)))
        self._entries[key] = (now + TTL_FACTOR * (now - started_at), body)
        return body
