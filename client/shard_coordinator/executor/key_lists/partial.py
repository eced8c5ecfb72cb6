"""The list of the middleware's `always`. Requests create shards too, so it names only some.

A removed key ends once, and is an ordinary key afterwards. The routing table does not show that end
if a request creates the key again at once: it only has a later epoch, as after a move. But a key
that has moved before its end must still end, and so must one that a worker with an older list has
created again. So a later run is ordinary once it has had a request, or its owner has kept it.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from shard_coordinator.executor.key_lists import follower
from shard_coordinator.executor.key_lists.source import KeySource
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.routing.router import Router

_log: Final = logging.getLogger("shard_coordinator.keys")

_KEPT_S: Final = 5 * follower.READ_EVERY_S  # an owner ends a removed key after two or three reads


class _Removal(NamedTuple):
    """A removed key that still has an owner."""

    first_epoch: int  # of the run that the list had kept
    epoch: int
    epoch_seen_at: float


class PartialList(follower.KeyFollower):
    """Ends only the shards that it has named before."""

    def __init__(
        self,
        source: KeySource,
        router: Router,
        local_shards: Callable[[], Iterable[Shard]],
        own_name: Callable[[], str],
    ) -> None:
        super().__init__(source, router, follower.READ_EVERY_S)
        self._local_shards: Final = local_shards
        self._own_name: Final = own_name
        self._removed: dict[str, _Removal] = {}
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
        local = {shard.key: shard for shard in self._local_shards()}
        self._removed = {
            key: removal
            for key in {*self._removed, *changes.removed} - changes.added
            if (removal := self._follow_removal(key, local.get(key), now)) is not None
        }
        shards = [shard for shard in shards if shard.key in self._removed]
        self._record_unlisted(set(self._removed), [shard.key for shard in shards], now)
        for shard in shards:
            if self._may_end(shard.key, now):
                self._finish(shard, now)

    def _follow_removal(self, key: str, shard: Shard | None, now: float) -> _Removal | None:
        """Return None if the key has ended, or is an ordinary one. `shard` is its run here."""
        if (owner := self._router.owner(key)) is None:
            return None
        removal = self._removed.get(key)
        if removal is None or key in self._holds.held_keys:
            return _Removal(owner.epoch, owner.epoch, now)
        if owner.epoch == removal.first_epoch:
            return removal
        if owner.epoch != removal.epoch:
            removal = _Removal(removal.first_epoch, owner.epoch, now)
        if shard is not None:
            return None if shard.activity.was_requested else removal
        if owner.executor == self._own_name():  # its start may take any time
            return removal
        return None if now >= removal.epoch_seen_at + _KEPT_S else removal

    def _report_creation(self, failures: dict[str, Exception]) -> None:
        for key, error in failures.items():
            _log.warning("always_key_not_running shard=%r error=%s", key, error)
        super()._report_creation(failures)
