"""The part of a `SqlStore` that concerns its notes, and outlives its connections."""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from shard_coordinator.ownership.participants import Participant, Participants
from shard_coordinator.ownership.shard import Shard, participants_of
from shard_coordinator.stored.database.urls import Database
from shard_coordinator.stored.notes import Note, Sent
from shard_coordinator.stored.once.bodies import Bodies
from shard_coordinator.stored.once.reports import MessageReports


class Receiver(Participant):
    """The store in which an executor's handlers with `once` run, if it has any."""

    store: StoreNotes | None = None
    notify: Callable[[Iterable[str]], object] | None = None
    """Takes the keys of its namespace for which messages without a delay were just saved."""


def receiver_of(shard: Shard) -> Receiver:
    """Return that of the shard's executor."""
    participants = participants_of(shard)
    return Receiver() if participants is None else participants.get_or_add(Receiver())


class StoreNotes:
    """It belongs to no event loop."""

    def __init__(self, database: Database, table: str, bodies: Bodies) -> None:
        self.database: Final = database
        self.table: Final = table
        self.bodies: Final = bodies
        self.namespaces: Final[set[str]] = set()
        """Those in which the store is known to have notes; see `note_access.py`."""

    def note_use(self, shard: Shard) -> None:
        """Have the shard's executor report the stuck messages from and to this store."""
        if (participants := participants_of(shard)) is not None:
            self.report_to(participants, shard.namespace)

    def report_to(self, participants: Participants, namespace: str) -> None:
        """Like `note_use`, for an executor."""
        participants.get_or_add(MessageReports()).watch(self.database, self.table, namespace)

    def note_saved(self, shard: Shard, notes: Sequence[Note]) -> None:
        """Announce the messages among notes that the store has confirmed."""
        if messages := [note for note in notes if isinstance(note, Sent)]:
            self.note_use(shard)
            if (notify := receiver_of(shard).notify) is not None:
                notify(message.key for message in messages if message.is_announced)
