"""What a `SqlStore` knows of its notes, and how its keys read them.

A store must know whether a namespace has notes, even in a process that has not written any. A
deletion must then erase them, and somebody must report the messages that are stuck. But a program
without `once` must not pay for a query. So the first use leaves a *mark*, which is a row of
`shard_fence`, and the statement that reads a new shard's first key also looks for that.
"""

import hashlib
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

from shard_coordinator.fencing.tokens import Token
from shard_coordinator.ownership.messages import Message
from shard_coordinator.stored.database.databases import DeniedError
from shard_coordinator.stored.database.read_queue import ReadQueue
from shard_coordinator.stored.database.receipt_queries import Lookup, find_receipts
from shard_coordinator.stored.database.table import Found, Read, Table
from shard_coordinator.stored.once.store_notes import StoreNotes

type Run = Callable[[Callable[[Table, float], Any]], Awaitable[Any]]


class NoteAccess:
    """Reads in batches, on the connections of one backend."""

    def __init__(self, run: Run, store: StoreNotes) -> None:
        self.store: Final = store
        self.namespaces: Final = store.namespaces
        self._run: Final = run
        self._table: Final = store.table
        self._prepared: Final[set[str]] = set()
        self._preparations: Final = ReadQueue(self._prepare)
        self._receipts: Final = ReadQueue(self._read_receipts)
        self._inboxes: Final = ReadQueue(self._read_inboxes)

    def close(self) -> None:
        """Cancel the reads."""
        for queue in (self._preparations, self._receipts, self._inboxes):
            queue.close()

    async def prepare(self, namespace: str) -> None:
        """Raise unless notes can be written. A failed write would hold up a key's other changes."""
        if namespace not in self._prepared:
            await self._preparations.get(namespace)

    async def _prepare(self, namespaces: list[str]) -> list[None]:
        if new := set(namespaces) - self._prepared:
            marks = [self._mark(namespace) for namespace in new]
            try:
                await self._run(lambda table, _: table.prepare_notes(marks))
            except DeniedError as error:
                raise PermissionError(
                    "`once` and `send` need the tables shard_receipt and shard_message, which"
                    " `store.once_schemas` create, and SELECT, INSERT, UPDATE and DELETE on both:"
                    f" {error}"
                ) from error
            self._prepared.update(new)
            self.namespaces.update(new)
        return [None] * len(namespaces)

    def _mark(self, namespace: str) -> Token:
        digest = hashlib.sha256(f"{self._table}/{namespace}".encode()).hexdigest()
        return Token("", f"once-{digest[:32]}", 0)

    def marks_to_read(self, namespaces: Iterable[str]) -> dict[str, Read]:
        """Return the read that shows whether each namespace has notes, unless that is known."""
        return {one: Read(self._mark(one), "") for one in set(namespaces) - self.namespaces}

    def record_marks(self, marks: Iterable[str], found: Iterable[Found]) -> None:
        """Take the results of those reads."""
        self.namespaces.update(
            one for one, mark in zip(marks, found, strict=True) if mark.fence >= 0
        )

    def receipt(self, lookup: Lookup) -> Awaitable[bytes | None]:
        """Return the body of a saved receipt."""
        return self._receipts.get(lookup)

    async def _read_receipts(self, lookups: list[Lookup]) -> list[bytes | None]:
        bodies: list[bytes | None] = await self._run(
            lambda table, _: find_receipts(table.for_notes, self._table, lookups)
        )
        return bodies

    def inbox(self, namespace: str, key: str) -> Awaitable[list[Message]]:
        """Return the key's next due messages, in their order."""
        return self._inboxes.get((namespace, key))

    async def _read_inboxes(self, keys: list[tuple[str, str]]) -> list[list[Message]]:
        inboxes: list[list[Message]] = await self._run(
            lambda table, _: table.messages.inboxes(keys)
        )
        return inboxes

    async def body(self, message_id: str) -> bytes | None:
        """Return a large body, unless its message has been removed."""
        body: bytes | None = await self._run(lambda table, _: table.messages.body(message_id))
        return body
