"""Reads a key's due messages at its owner.

A message is a row. Its sender's commit inserts it, and its receiver's commit deletes it, each with
the change of its own value. So it needs no receipt, and no memory or wake while it waits.

Only a key's owner reads the key's messages, after its load has raised the fence, and after its
earlier removals were saved. What it reads has therefore not taken effect, until it reads again.
"""

from collections.abc import Sequence
from typing import Any, Final

from shard_coordinator.ownership.messages import Message
from shard_coordinator.ownership.work import refusal
from shard_coordinator.routing.methods import Method
from shard_coordinator.stored import calls
from shard_coordinator.stored.cache import Cache
from shard_coordinator.stored.entries import Entry
from shard_coordinator.stored.notes import Cancelled, Erased, Removals, Taken
from shard_coordinator.stored.once.message_bodies import request_in
from shard_coordinator.stored.transactions.noting import sql_backend
from shard_coordinator.stored.uses import KeyUse


class SqlInbox:
    """See `ownership.messages.Inbox`."""

    def __init__(self, cache: Cache, entry: Entry) -> None:
        self.messages: Sequence[Message] = ()
        self._cache: Final = cache
        self._entry: Final = entry
        self._access: Final = sql_backend(cache).notes
        self._notes: Final = entry.with_notes()
        self._removals: Final = Removals()

    async def read(self, use: KeyUse[Entry]) -> None:
        """Call this during a use of the key."""
        entry, notes = self._entry, self._notes
        notes.removals = self._removals
        try:
            if not {Taken, Cancelled, Erased}.isdisjoint(map(type, notes.unsaved)):
                await calls.save(self._cache, use)
            self.messages = await self._access.inbox(entry.run.shard.namespace, entry.key)
        except BaseException:
            self.close()
            raise

    async def request_of(
        self, message: Message, method: Method[Any, Any]
    ) -> tuple[bytes, str] | None:
        """See `Inbox`."""
        if (body := message.body or await self._access.body(message.id)) is None:
            return None
        return request_in(self._access.store.bodies.open(body), method)

    def require_current(self, entry: Entry, message: Message) -> None:
        """Raise `Misdirected` unless the message is certainly still to be taken.

        After its name was cancelled, the row may be that message or its replacement. Only a new
        read can tell.
        """
        removals, own = self._removals, (entry.run.shard.namespace, entry.key)
        is_own = message.sender == (self._access.store.table, *own)
        if is_own and (removals.is_erased or message.name in removals.names):
            raise refusal("the message may have been cancelled", is_temporary=True)
        if entry is not self._entry or self._notes.removals is not removals:
            raise refusal("the key's messages must be read again", is_temporary=True)

    def close(self) -> None:
        """See `Inbox`."""
        if self._notes.removals is self._removals:
            self._notes.removals = None
