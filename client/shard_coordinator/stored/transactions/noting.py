"""What a block saves beside its changes: its notes, and a deletion that belongs to them.

Where a store has no notes, `delete` takes effect at once, even inside a block. With notes, that
would commit half of a transaction: an account would be gone, and its balance not sent. So there
it only gives the block a default value. If the block leaves that as it is, its end deletes the key.
"""

from collections.abc import Sequence
from typing import Any, Final

from shard_coordinator.codec.fingerprints import fingerprint
from shard_coordinator.stored.cache import Cache
from shard_coordinator.stored.database.sql import SqlBackend
from shard_coordinator.stored.notes import Erased, Note, Notes, size_of

_BYTES_MAX: Final = 4 << 20  # a quarter of MariaDB's default packet limit


def sql_backend(cache: Cache) -> SqlBackend:
    """Return the backend, if it can write notes."""
    if not isinstance(cache.backend, SqlBackend):
        raise TypeError(
            "`once` and `send` need a SqlStore, and not a Stored with your own functions, which"
            " cannot save a message in the same commit as the value"
        )
    return cache.backend


def has_notes(cache: Cache, namespace: str) -> bool:
    """Whether any key of the store may have receipts or messages."""
    return isinstance(cache.backend, SqlBackend) and namespace in cache.backend.notes.namespaces


class Noting:
    """The notes of one block."""

    __slots__ = ("_backend", "_default", "_size", "notes", "store")

    def __init__(self, cache: Cache) -> None:
        self.notes: Final[list[Note]] = []
        self._backend: Final = sql_backend(cache)
        self.store: Final = self._backend.notes.store
        self._size = 0
        self._default: bytes | None = None  # set once the block has deleted its key

    def add(self, notes: Sequence[Note]) -> None:
        """Add the program's notes, unless they are too many for one commit."""
        if (size := self._size + size_of(notes)) > _BYTES_MAX:
            raise ValueError("a transaction sends at most 4 MiB, or about 14,000 small messages")
        self._size = size
        self.notes.extend(notes)

    def fits_beside(self, earlier: Notes | None) -> bool:
        """Whether one write can have these notes, and the key's unsaved ones."""
        return (
            earlier is None or not earlier.size or earlier.size + size_of(self.notes) <= _BYTES_MAX
        )

    def erase(self) -> Any:
        """Record the key's deletion, and return the block's new value."""
        value = self._backend.default()
        self._default = self._mark_of(value)
        self.notes.append(Erased())
        return value

    def deletes(self, value: Any) -> bool:
        """Whether the block has deleted its key, and has not given it another value since."""
        return self._default is not None and self._default == self._mark_of(value)

    def _mark_of(self, value: Any) -> bytes:
        return fingerprint(value) or self._backend.codec.encode(value)
