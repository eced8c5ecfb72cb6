"""The list of the middleware's `always`. Requests create shards too, so it names only some."""

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Final

from shard_coordinator.executor.key_lists import follower
from shard_coordinator.executor.key_lists.source import KeySource
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.routing.router import Router

_log: Final = logging.getLogger("shard_coordinator.keys")


class PartialList(follower.KeyFollower):
    """Ends only the shards that it has named before."""

    def __init__(
        self, source: KeySource, router: Router, local_shards: Callable[[], Iterable[Shard]]
    ) -> None:
        super().__init__(source, router, follower.READ_EVERY_S)
        self._local_shards: Final = local_shards
        self._removed: set[str] = set()  # those that still have an owner
        self.was_read = False

    def keeps(self, key: str) -> bool:
        """Whether the shard must not end for being idle."""
        return key in self or key in self._removed

    async def _update(self) -> None:
        shards = list(self._local_shards())
        if (changes := await self._read()) is None:
            return
        self.was_read = True
        now = asyncio.get_running_loop().time()
        removed = self._removed.union(changes.removed) - changes.added
        self._removed = {key for key in removed if self._router.owner(key)}
        shards = [shard for shard in shards if shard.key in self._removed]
        self._record_unlisted(self._removed, [shard.key for shard in shards], now)
        for shard in shards:
            if self._may_end(shard.key, now):
                self._finish(shard, now)

    def _report_creation(self, failures: dict[str, Exception]) -> None:
        for key, error in failures.items():
            _log.warning("always_key_not_running shard=%r error=%s", key, error)
        super()._report_creation(failures)
