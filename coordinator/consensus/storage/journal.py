"""The durable Raft log, which commits its changes in batches, one batch at a time.

Entries also stay in memory, where PySyncObj reads them.
"""

from typing import Final

from coordinator.consensus.base.adapter import Entry
from coordinator.consensus.storage.disk import Batch, Chunk, Disk, PendingCommit, RecoveredState
from coordinator.consensus.storage.memory_log import MemoryLog

CHUNK_BYTES: Final = 256 << 10
"""Snapshot bytes per row. A row is written or deleted within a millisecond."""
CHUNKS_PER_STEP_MAX: Final = 4
"""Snapshot chunks written or deleted per step: 1 MiB, so that a large snapshot does not stall a
step."""
DELETES_PER_STEP_MAX: Final = 5_000
"""Most compacted entries deleted per step. The rest follow in later steps."""


class Journal(MemoryLog):
    """A log that `sync` makes durable. Changes during a sync go into the next batch."""

    is_durable = True

    def __init__(self, disk: Disk, recovered: RecoveredState) -> None:
        super().__init__()
        self._disk = disk
        self._entries = list(recovered.entries)
        self.size_bytes = sum(len(entry[0]) for entry in self._entries)
        self._term, self._vote = recovered.term, recovered.vote
        self.notes = dict(recovered.notes)
        self.snapshot_storage = JournalSnapshotStorage(recovered)
        self.path = disk.path
        self._first_on_disk = self._entries[0][1] if self._entries else 0
        self._batch = Batch()
        self._writing: Batch | None = None
        """The batch whose commit is in progress, or has to be retried."""
        self._pending: PendingCommit | None = None
        self._vote_sync = 0

    # Mutations.

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry."""
        super().add(command, idx, term)
        self._batch.entries.append((command, idx, term))
        self._changed()

    def extend(self, entries: list[Entry]) -> None:
        """Append several entries."""
        super().extend(entries)
        self._batch.entries += entries
        self._changed()

    def clear(self) -> None:
        """Delete all entries."""
        super().clear()
        self._truncate(0)
        self._first_on_disk = 0

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Delete the entries from this list position on."""
        position = max(entryFrom, self.keep_head)
        if position < len(self._entries):
            self._truncate(self._entries[position][1])
        super().deleteEntriesFrom(entryFrom)

    def _truncate(self, index: int) -> None:
        batch = self._batch
        while batch.entries and batch.entries[-1][1] >= index:
            batch.entries.pop()
        batch.delete_from = index if batch.delete_from is None else min(batch.delete_from, index)
        self._changed()

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Set the term and vote."""
        super().setCurrentTerm(term, votedForNodeId)
        self._batch.term_and_vote = (term, votedForNodeId)
        self._changed()
        self._vote_sync = self.syncs_needed

    def note(self, name: str, value: str) -> None:
        """Set a node metadata value."""
        if self.notes.get(name) != value:
            super().note(name, value)
            self._batch.notes[name] = value
            self._changed()

    def _changed(self) -> None:
        self.has_unsynced_changes = True
        self.syncs_needed = self.syncs_done + (1 if self._writing is None else 2)

    def close(self) -> None:
        """Close the disk."""
        self._disk.close()

    def _destroy(self) -> None:
        self.close()

    # Syncing.

    @property
    def is_syncing(self) -> bool:
        """Whether a sync is in progress."""
        return self._pending is not None

    @property
    def is_behind(self) -> bool:
        """Whether snapshot writes or deletions remain for later steps."""
        return self.snapshot_storage.is_working or self._has_compacted_entries

    @property
    def _has_compacted_entries(self) -> bool:
        return bool(self._entries) and self._entries[0][1] > self._first_on_disk

    @property
    def _unsynced(self) -> tuple[Batch, ...]:
        return (self._batch,) if self._writing is None else (self._writing, self._batch)

    @property
    def synced_index(self) -> int:
        """The index up to which the disk has this log's entries."""
        index = self._entries[-1][1]
        for batch in self._unsynced:
            if batch.entries:
                index = min(index, batch.entries[0][1] - 1)
        return index

    @property
    def has_unsynced_vote(self) -> bool:
        """Whether a change of term or vote has not been synced yet."""
        return self.syncs_done < self._vote_sync

    def has_unsynced_note(self, name: str) -> bool:
        """Return whether a change of this note has not been synced yet."""
        return any(name in batch.notes for batch in self._unsynced)

    @property
    def file_fault(self) -> str | None:
        """Why a restart would not find the journal."""
        return self._disk.file_fault

    def sync(self) -> None:
        """Check on the sync in progress, or else start one if there is anything to write.

        Raises DiskUnwritable (call again to retry the same batch) or DiskFailed (do not retry).
        """
        if self._writing is None:
            if not (self.has_unsynced_changes or self.is_behind):
                return
            self._fill()
            self._writing, self._batch = self._batch, Batch()
        has_ended, self._pending = self._pending, None
        if has_ended is None:
            self._pending = self._disk.commit(self._writing)
        elif not has_ended():
            self._pending = has_ended
        if self._pending is None:
            self._writing = None
            self.syncs_done += 1
            self.has_unsynced_changes = self.syncs_done < self.syncs_needed

    def _fill(self) -> None:
        batch = self._batch
        if self._has_compacted_entries:
            if self._first_on_disk == 0:
                self._first_on_disk = self._entries[0][1]  # the log was cleared: nothing to delete
            else:
                self._first_on_disk = min(
                    self._entries[0][1], self._first_on_disk + DELETES_PER_STEP_MAX
                )
                batch.delete_before = self._first_on_disk
        self.snapshot_storage.add_to_batch(batch)


class JournalSnapshotStorage:
    """Writes a snapshot a few chunks per step, then deletes the previous one the same way.

    The previous snapshot stays current until the last chunk is committed. `is_busy` keeps the log's
    compaction out of that batch and all earlier ones.
    """

    def __init__(self, recovered: RecoveredState) -> None:
        self._current = recovered.snapshot_id
        self._stale = list(recovered.stale)
        self._encoded: bytes | bytearray = b""
        self._pending: Chunk | None = None
        self._next = 0
        self._is_at_once = False

    @property
    def is_busy(self) -> bool:
        """Whether a snapshot is still being written."""
        return self._pending is not None

    @property
    def is_working(self) -> bool:
        """Whether chunks remain to be written or deleted."""
        return self._pending is not None or bool(self._stale)

    def put(self, encoded: bytes | bytearray, index: int, *, at_once: bool) -> None:
        """Start replacing the stored snapshot."""
        if self._current is not None and self._current[0] == index and self._pending is None:
            return  # already stored: the same index implies the same state
        if self._pending is not None:
            self._stale += [(self._pending[0], number) for number in range(self._next)]
        self._stale = [chunk for chunk in self._stale if chunk[0] != index]
        self._encoded, self._next, self._is_at_once = encoded, 0, at_once
        self._pending = (index, -(-len(encoded) // CHUNK_BYTES))

    def add_to_batch(self, batch: Batch) -> None:
        """Add this step's chunk writes or deletions to `batch`."""
        if self._pending is None:
            batch.drops += self._stale[:CHUNKS_PER_STEP_MAX]
            del self._stale[:CHUNKS_PER_STEP_MAX]
            return
        index, count = self._pending
        end = count if self._is_at_once else min(count, self._next + CHUNKS_PER_STEP_MAX)
        for number in range(self._next, end):
            offset = number * CHUNK_BYTES
            batch.chunks[index, number] = bytes(self._encoded[offset : offset + CHUNK_BYTES])
        self._next = end
        if end == count:
            batch.snapshot = self._pending
            self._switch()

    def _switch(self) -> None:
        if self._current is not None:
            index, count = self._current
            self._stale += [(index, number) for number in range(count)]
        self._current, self._pending, self._encoded = self._pending, None, b""
