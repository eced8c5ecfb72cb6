"""A `SqlStore` as the store of an executor's methods with `once`."""

from collections.abc import Callable, Iterable
from typing import Any, Final

from shard_coordinator.ownership.participants import Participants
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.stored.cache import Cache
from shard_coordinator.stored.entries import Entry
from shard_coordinator.stored.once.changes import SqlChange
from shard_coordinator.stored.once.inboxes import SqlInbox
from shard_coordinator.stored.once.mailboxes import SqlMailbox
from shard_coordinator.stored.once.store_notes import Receiver, StoreNotes
from shard_coordinator.stored.uses import KeyUse
from shard_coordinator.stored.values import StoredValue


class SqlOnceStore:
    """See `ownership.messages.OnceStore`."""

    def __init__(
        self,
        notes: StoreNotes,
        cache_of: Callable[[Shard], Cache],
        borrow: Callable[..., StoredValue[Any]],
    ) -> None:
        self._notes: Final = notes
        self._cache_of: Final = cache_of
        self._borrow: Final = borrow

    def check(self) -> None:
        """See `OnceStore`."""
        self._notes.bodies.check()

    def attach(
        self, participants: Participants, namespace: str, notify: Callable[[Iterable[str]], object]
    ) -> SqlMailbox:
        """See `OnceStore`."""
        receiver = participants.get_or_add(Receiver())
        receiver.store, receiver.notify = self._notes, notify
        self._notes.namespaces.add(namespace)
        self._notes.report_to(participants, namespace)
        return SqlMailbox(self._notes, namespace)

    def change(self, shard: Shard) -> SqlChange:
        """See `OnceStore`."""
        use: KeyUse[Entry] = KeyUse(may_confirm=False)
        return SqlChange(self._cache_of(shard), self._borrow(shard, shard.key, use=use), use)

    async def inbox(self, shard: Shard) -> SqlInbox:
        """See `OnceStore`."""
        use: KeyUse[Entry] = KeyUse(is_changing=False, may_confirm=False)
        async with self._borrow(shard, shard.key, use=use):
            use.entry.uses.stop_delaying(use)
            inbox = SqlInbox(self._cache_of(shard), use.entry)
            await inbox.read(use)
        return inbox
