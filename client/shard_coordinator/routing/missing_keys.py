"""Creates the shards of keys that a fallback fleet has routed by hashing.

With a fallback fleet every key has an owner, so no call sends the lookup that creates its shard.
The hashed owner's rejection starts that lookup instead, and the call goes on trying that owner.

That owner must be an executor. Any other is a process that uses no coordinator, and that takes the
request after its restart. A shard would make some executor run the key beside that process.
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

_TIMEOUT_S: Final = 1.0  # later keys wait for a lookup, and its own keys return if it fails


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
        """Begin to create the shards of the keys whose hashed owner is an executor."""
        if len(self._keys) >= LOOKED_UP_MAX:
            return
        self._keys.update(dict.fromkeys(filter(self._is_for_executor, keys)))
        if self._keys and (self._task is None or self._task.done()):
            self._task = asyncio.create_task(self._run(), context=shared_context())

    def _is_for_executor(self, key: str) -> bool:
        owner = self._table.owner(key) if is_valid_key(key) else None
        return owner is not None and owner.executor in self._table.executors()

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
