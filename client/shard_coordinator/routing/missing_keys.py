"""Creates the shards of keys that a fallback fleet has routed by hashing.

With a fallback fleet every key has an owner, so no call sends the lookup that creates its shard.
The hashed owner's rejection starts that lookup instead. No call waits for it, because the hashed
owner may be a process that uses no coordinator, and that takes the request after its restart.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from itertools import islice
from typing import Final

from shard_coordinator._support.contexts import shared_context
from shard_coordinator._support.parsing.keys import is_valid_key
from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator.routing.lookups import KEYS_MAX
from shard_coordinator.routing.table import LOOKED_UP_MAX, RoutingTable

_TIMEOUT_S: Final = 1.0


class MissingKeys:
    """Looks up keys in the background. A key that is dropped returns with its next rejection."""

    def __init__(
        self, table: RoutingTable, look_up_many: Callable[[list[str], float], Awaitable[object]]
    ) -> None:
        self._table: Final = table
        self._look_up_many: Final = look_up_many
        self._keys: Final[dict[str, None]] = {}
        self._task: asyncio.Task[None] | None = None

    def create(self, keys: Iterable[str]) -> None:
        """Begin to create the shards, unless the namespace has no executors yet."""
        if not self._table.executors() or len(self._keys) >= LOOKED_UP_MAX:
            return
        self._keys.update(dict.fromkeys(filter(is_valid_key, keys)))
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(), context=shared_context())

    async def close(self) -> None:
        """Cancel the lookup in progress."""
        if self._task is not None:
            await cancel_tasks([self._task])

    async def _run(self) -> None:
        while keys := list(islice(self._keys, KEYS_MAX)):
            if missing := [key for key in keys if not self._table.has_entry(key)]:
                await self._look_up_many(missing, _TIMEOUT_S)
            for key in keys:
                del self._keys[key]
