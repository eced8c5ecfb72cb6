"""Decides whether a caller is, or recently was, a worker of the namespace.

An exiting worker deregisters as soon as its shards have moved, and forwards its server's requests
for some time after that. The routing table of a worker that has started since then does not have
it, and a replacement may have taken its name. So a node is asked about any unknown caller.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from shard_coordinator import errors
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.routing.router import Router

_REQUEST_TIMEOUT_S: Final = 1.0
_TIMEOUT_S: Final = 2.0  # including the wait for other lookups; less than the caller waits
_PAUSE_S: Final = 0.1  # after a lookup without a match, because anyone can cause one


class Members:
    """Finds the registered addresses of callers, with at most one request to a node at a time."""

    def __init__(self, router: Router) -> None:
        self._router: Final = router
        self._lock: Final = asyncio.Lock()
        self._paused_until = 0.0

    async def find(self, name: str, is_proven: Callable[[str], bool]) -> str | None:
        """Return the address of this executor that the caller has the key for, if there is one."""
        if address := self._find_listed(name, is_proven):
            return address
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_TIMEOUT_S), self._lock:
                address = await self._find_departed(name, is_proven)
        return address or self._find_listed(name, is_proven)  # it may have just joined

    def _find_listed(self, name: str, is_proven: Callable[[str], bool]) -> str | None:
        row = self._router.executors().get(name)
        return row.address if row is not None and is_proven(row.address) else None

    async def _find_departed(self, name: str, is_proven: Callable[[str], bool]) -> str | None:
        if lease_now_s() < self._paused_until:
            return None  # a worker tries again
        with contextlib.suppress(errors.ShardCoordinatorError):
            find = self._router._find_departed  # noqa: SLF001 - internal to the kit
            if address := await find(name, is_proven, _REQUEST_TIMEOUT_S):
                return address
        self._paused_until = lease_now_s() + _PAUSE_S
        return None
