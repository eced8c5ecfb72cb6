"""*Notes* are what is saved in the same commit as a key's value, but in other tables.

Only a transaction adds notes, in the step that applies its changes. So a snapshot has a change and
its notes, or neither. A note leaves memory once the store has confirmed it.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

_ROW_BYTES: Final = 256  # counted for each note beside its body


class Answered(NamedTuple):
    """The receipt of a call."""

    id: str  # a digest of the call's ID
    method: str
    body: bytes
    keep_s: float


class Sent(NamedTuple):
    """A new message."""

    id: str
    table: str  # this and the next two fields name its receiver
    namespace: str
    key: str
    method: str
    name: str  # empty if it has none
    body: bytes
    after_s: float
    is_announced: bool  # the sender's executor tells the receiver right after the commit


class Cancelled(NamedTuple):
    """Removes the key's earlier message of this name."""

    name: str


class Taken(NamedTuple):
    """Removes a message whose handler has run."""

    id: str


class Erased(NamedTuple):
    """Removes the key's earlier messages to itself, and the answers in its earlier receipts."""


type Note = Answered | Sent | Cancelled | Taken | Erased


def size_of(notes: Iterable[Note]) -> int:
    """Return about how much the notes add to a write."""
    return sum(_ROW_BYTES + len(getattr(note, "body", b"")) for note in notes)


def erases(notes: Iterable[Note]) -> bool:
    """Whether one of the notes erases its key."""
    return Erased in map(type, notes)


class Removals:
    """What a key has removed since it read its messages."""

    __slots__ = ("is_erased", "names")

    def __init__(self) -> None:
        self.names: Final[set[str]] = set()
        self.is_erased = False


class Notes:
    """The unsaved notes of one key, oldest first."""

    __slots__ = ("of_deletion", "queued", "removals", "size", "unsaved")

    def __init__(self) -> None:
        self.unsaved: Final[list[Note]] = []
        self.queued = 0
        """How many of them belong to the entry's pending snapshot."""
        self.of_deletion: tuple[Note, ...] = ()
        """These are written only with the key's deletion, which the store may refuse."""
        self.size = 0
        self.removals: Removals | None = None
        """Set while the key takes messages."""

    def add(self, notes: Sequence[Note]) -> None:
        """Record the notes of a change that is now in the value."""
        self.unsaved.extend(notes)
        self.size += size_of(notes)
        if (removals := self.removals) is not None:
            removals.names.update(note.name for note in notes if isinstance(note, Cancelled))
            removals.is_erased |= erases(notes)

    def pending(self, *, is_deletion: bool) -> tuple[Note, ...]:
        """Return what to write with the pending snapshot."""
        if is_deletion:
            return (*self.unsaved, *self.of_deletion)
        return tuple(self.unsaved[: self.queued])

    def confirm(self, count: int) -> None:
        """Record that the store has the oldest notes."""
        self.size -= size_of(self.unsaved[:count])
        del self.unsaved[:count]
        self.queued = max(0, self.queued - count)
