"""A simulated disk with fault injection and, like SQLite, atomic commits.

The simulations use it in place of a node's SQLite file. There is one `SimDisk` per node, which
survives its restarts. The node's `RaftMember` runs Raft in steps, and commits its changes as a
`Batch`. `fail_next_commit` injects one fault, and while `is_full` is set, every commit raises
`DiskUnwritable`. With `sync_s`, a commit stays in progress for that long, and a crash loses it.

`PowerCut` propagates out of `RaftMember.step`. The caller catches it and kills the node without
sending messages or responses. A leader sends entries before storing them, so after a power cut
followers may have entries that the leader lost.

After DiskFailed the member sets `fatal`, and the caller kills it, as the real process would exit.
While the disk is full, the member sets `disk_fault` and drops all messages.

Torn writes are not simulated: each frame of SQLite's write-ahead log has a checksum, and only a
complete final frame commits. `tests/consensus/storage/test_sqlite_damage.py` verifies this by
truncating a real file at many offsets.
"""

from collections.abc import Callable
from enum import Enum, auto

from coordinator.consensus.base.adapter import Entry
from coordinator.consensus.storage.disk import (
    Batch,
    Chunk,
    DiskFailed,
    DiskUnwritable,
    PendingCommit,
    RecoveredState,
)


class PowerCut(BaseException):
    """Power failed during a step. No code after the commit ran."""


class Fault(Enum):
    """A fault to inject into the next commit."""

    POWER_CUT_BEFORE_WRITE = auto()
    """Power fails before the commit is durable. The batch is lost."""
    POWER_CUT_AFTER_WRITE = auto()
    """Power fails after the commit is durable, but before any response. The batch is stored."""
    IO_ERROR = auto()
    """The commit raises `DiskFailed`. The batch may or may not be stored."""


class SimDisk:
    """The contents of one node's disk. `commit` is atomic."""

    file_fault = None

    def __init__(self, name: str, clock: Callable[[], float] = float) -> None:
        self.clock = clock
        self.sync_s = 0.0
        self.path = f"sim:{name}"
        self.is_full = False
        self.commits = 0
        """The number of batches stored so far."""
        self.fault: Fault | None = None
        self._stores_failed_batch = False
        self.wipe()

    def wipe(self) -> None:
        """Erase the disk."""
        self.entries: dict[int, Entry] = {}
        self.term_and_vote: tuple[int, str | None] = (0, None)
        self.notes: dict[str, str] = {}
        """The node's metadata, such as its cluster id."""
        self.chunks: dict[Chunk, bytes] = {}
        """Snapshot data by (log index of the snapshot, chunk number)."""
        self.snapshot: tuple[int, int] | None = None
        """The log index and chunk count of the current snapshot."""

    def fail_next_commit(self, fault: Fault, *, is_stored: bool = False) -> None:
        """Inject a fault into the next commit. `is_stored` applies only to `IO_ERROR`."""
        self.fault, self._stores_failed_batch = fault, is_stored

    def terms_by_index(self) -> dict[int, int]:
        """Return the term of each stored log entry."""
        return {index: term for _, index, term in self.load().entries}

    def load(self) -> RecoveredState:
        """Return the stored state."""
        indexes = sorted(self.entries)
        if indexes:  # the stored log must have no gaps
            assert indexes == list(range(indexes[0], indexes[-1] + 1)), indexes
        term, vote = self.term_and_vote
        return RecoveredState(
            term=term,
            vote=vote,
            notes=dict(self.notes),
            entries=tuple(self.entries[index] for index in indexes),
            snapshot=self._snapshot_bytes(),
            snapshot_id=self.snapshot,
            # These chunks belong to obsolete or incomplete snapshots.
            stale=tuple(sorted(c for c in self.chunks if not self._is_current(c))),
        )

    def _is_current(self, chunk: Chunk) -> bool:
        index, number = chunk
        if self.snapshot is None:
            return False
        snapshot_index, chunk_count = self.snapshot
        return index == snapshot_index and number < chunk_count

    def _snapshot_bytes(self) -> bytes | None:
        if self.snapshot is None:
            return None
        index, count = self.snapshot
        return b"".join(self.chunks[index, number] for number in range(count))

    def commit(self, batch: Batch) -> PendingCommit | None:
        """Store the whole batch after `sync_s`, unless an injected fault prevents it."""
        began_s = self.clock()

        def has_ended() -> bool:
            if self.clock() < began_s + self.sync_s:
                return False
            self._finish(batch)
            return True

        return None if has_ended() else has_ended

    def _finish(self, batch: Batch) -> None:
        if self.is_full:
            raise DiskUnwritable("no space left")
        fault, self.fault = self.fault, None
        match fault:
            case None:
                self._store(batch)
            case Fault.POWER_CUT_BEFORE_WRITE:
                raise PowerCut
            case Fault.POWER_CUT_AFTER_WRITE:
                self._store(batch)
                raise PowerCut
            case Fault.IO_ERROR:
                if self._stores_failed_batch:
                    self._store(batch)
                raise DiskFailed("input/output error")

    def _store(self, batch: Batch) -> None:
        self.commits += 1
        if batch.delete_from is not None:
            for index in [index for index in self.entries if index >= batch.delete_from]:
                del self.entries[index]
        for payload, index, term in batch.entries:
            self.entries[index] = (payload, index, term)
        if batch.delete_before is not None:
            for index in [index for index in self.entries if index < batch.delete_before]:
                del self.entries[index]
        if batch.term_and_vote is not None:
            self.term_and_vote = batch.term_and_vote
        self.notes.update(batch.notes)
        self.chunks.update(batch.chunks)
        if batch.snapshot is not None:
            self.snapshot = batch.snapshot
        for chunk in batch.drops:  # obsolete snapshot chunks
            self.chunks.pop(chunk, None)

    def close(self) -> None:
        """Do nothing: there are no resources to release."""
