"""The interface between the journal and its storage: SQLite, or the simulator's fake disk."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from coordinator.consensus.base.adapter import Entry
from coordinator.consensus.base.interface import ConsensusError

Chunk = tuple[int, int]
"""Identifies a snapshot chunk: (snapshot index, chunk number)."""
PendingCommit = Callable[[], bool]
"""Returns whether a commit has ended, without waiting. Raises the errors of `Disk.commit`."""


class JournalRefused(ConsensusError):  # noqa: N818
    """The journal cannot be used. The message names the file and the remedy."""


class DiskUnwritable(Exception):  # noqa: N818
    """The disk refuses writes, as when it is full. Nothing was committed, so a retry is safe."""


class DiskFailed(Exception):  # noqa: N818
    """A write failed with an unknown result. The process must restart and reload the journal."""


@dataclass(slots=True)
class Batch:
    """The changes between two syncs, committed atomically in field order."""

    delete_from: int | None = None
    """Delete entries from this index on."""
    entries: list[Entry] = field(default_factory=list)
    """Entries to append, contiguous with the remaining log."""
    delete_before: int | None = None
    """Delete entries below this index."""
    term_and_vote: tuple[int, str | None] | None = None
    notes: dict[str, str] = field(default_factory=dict)
    """Node metadata to set, by key."""
    chunks: dict[Chunk, bytes] = field(default_factory=dict)
    """Chunks of a snapshot that is not current yet."""
    snapshot: tuple[int, int] | None = None
    """The new current snapshot: (index, chunk count)."""
    drops: list[Chunk] = field(default_factory=list)
    """Obsolete snapshot chunks to delete."""

    @property
    def is_empty(self) -> bool:
        """Whether the batch contains no changes."""
        return self == _EMPTY_BATCH

    @property
    def is_append(self) -> bool:
        """Whether the batch adds entries, and changes nothing else."""
        return bool(self.entries) and self == Batch(entries=self.entries)


_EMPTY_BATCH = Batch()


@dataclass(frozen=True, slots=True)
class RecoveredState:
    """The state loaded at startup. The defaults describe an empty disk."""

    term: int = 0
    vote: str | None = None
    notes: Mapping[str, str] = field(default_factory=dict)
    entries: tuple[Entry, ...] = ()
    snapshot: bytes | None = None
    snapshot_id: tuple[int, int] | None = None
    """(index, chunk count) of the snapshot."""
    stale: tuple[Chunk, ...] = ()
    """Chunks of obsolete or incomplete snapshots, left by a crash."""


class SnapshotStorage(Protocol):
    """Persists encoded snapshots."""

    @property
    def is_busy(self) -> bool:
        """Whether a snapshot is still being written, so the log must not be compacted yet."""

    def put(self, encoded: bytes | bytearray, index: int, *, at_once: bool) -> None:
        """Replace the stored snapshot, over several steps or (`at_once`) in this one."""


class NullSnapshotStorage:
    """The snapshot storage of a node without a journal."""

    is_busy = False

    def put(self, encoded: bytes | bytearray, index: int, *, at_once: bool) -> None:
        """Do nothing."""


class Disk(Protocol):
    """One node's durable storage."""

    path: str
    """The storage location, for error messages."""

    @property
    def file_fault(self) -> str | None:
        """Why a restart would not find what is being written."""

    def load(self) -> RecoveredState:
        """Return the stored state. Raises JournalRefused if it cannot be trusted."""

    def commit(self, batch: Batch) -> PendingCommit | None:
        """Write and sync the batch atomically. Raises DiskUnwritable or DiskFailed.

        Returns None if that is done. Otherwise the next commit must wait until this one has ended.
        """

    def close(self) -> None:
        """Close the storage cleanly."""
