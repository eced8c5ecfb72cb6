"""The work on a namespace's notes that belongs to no key; see `ownership.messages.Mailbox`."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from shard_coordinator.ownership.messages import Failure, Scanned
from shard_coordinator.stored.database.databases import CONNECT_S
from shard_coordinator.stored.database.note_access import NoteAccess
from shard_coordinator.stored.database.pool import Pool, once_more
from shard_coordinator.stored.database.receipt_queries import sweep_receipts
from shard_coordinator.stored.database.table import Table
from shard_coordinator.stored.once.store_notes import StoreNotes

_CALL_S: Final = 2 * CONNECT_S
_CONNECTIONS_MAX: Final = 2


class SqlMailbox:
    """It has connections of its own, because a store has none while no shard is open."""

    def __init__(self, store: StoreNotes, namespace: str) -> None:
        self._store: Final = store
        self._namespace: Final = namespace
        self._pool: Final = Pool(store.database, store.table, _CALL_S, warns=False)
        self._connections: Final = asyncio.Semaphore(_CONNECTIONS_MAX)
        self._access: Final = NoteAccess(self._run, store)

    async def _run[T](self, call: Callable[[Table, float], T]) -> T:
        async with self._connections:
            return await once_more(lambda: self._pool.run(call, _CALL_S))

    async def prepare(self) -> None:
        """See `Mailbox`."""
        await self._access.prepare(self._namespace)

    async def claim(self) -> list[str]:
        """See `Mailbox`."""
        return await self._run(lambda table, _: table.messages.claim(self._namespace))

    async def scan(self, cursor: tuple[int, str] | None) -> Scanned:
        """See `Mailbox`."""
        return await self._run(lambda table, _: table.messages.scan(self._namespace, cursor))

    async def record(self, failures: Sequence[Failure]) -> None:
        """See `Mailbox`."""
        await self._run(lambda table, _: table.messages.record(failures))

    async def explain(self, keys: Sequence[str], error: str) -> None:
        """See `Mailbox`."""
        await self._run(lambda table, _: table.messages.explain(self._namespace, keys, error))

    async def next_due_ms(self) -> int | None:
        """See `Mailbox`."""
        return await self._run(lambda table, _: table.messages.next_due_ms(self._namespace))

    async def sweep(self) -> bool:
        """See `Mailbox`."""
        return await self._run(lambda table, _: sweep_receipts(table.for_notes))

    def close(self) -> None:
        """See `Mailbox`."""
        self._access.close()
        self._pool.close()
