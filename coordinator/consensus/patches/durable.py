"""The `durable` patch: keep Raft state in a crash-safe journal.

PySyncObj's own journal is never synced, and compaction rewrites it in place.
"""

from coordinator.consensus.patches.base import MemberOptions, RaftPatch
from coordinator.consensus.storage.disk import Disk, JournalRefused, RecoveredState
from coordinator.consensus.storage.disk_thread import DiskThread
from coordinator.consensus.storage.journal import Journal
from coordinator.consensus.storage.snapshots import SnapshotRefused, SnapshotStore
from coordinator.consensus.storage.sqlite import RECOVERY_ADVICE, open_journal


class DurableLog(RaftPatch):
    """Persists the log, term, vote and snapshots if a storage directory is configured.

    `Outbox` holds votes and acknowledgements until their changes are synced.
    """

    name = "durable"

    def __init__(self, disk: Disk | None = None) -> None:
        self._disk = disk

    def prepare(self, options: MemberOptions) -> None:
        """Load the journal and use it as the log. Raises JournalRefused."""
        config = options.config
        disk = self._disk
        if disk is None:
            if config.storage_dir is None:
                return
            disk = DiskThread(open_journal(config.storage_dir, config.name))
        try:
            recovered = disk.load()
            _restore(disk.path, recovered, options.snapshots)
        except BaseException:
            disk.close()
            raise
        journal = Journal(disk, recovered)
        options.log = journal
        options.snapshots.snapshot_storage = journal.snapshot_storage


def _restore(path: str, recovered: RecoveredState, snapshots: SnapshotStore) -> None:
    """Restore the snapshot and check that the log continues from it without a gap."""
    covered = 0
    if recovered.snapshot is not None:
        try:
            _, (_, covered, _) = snapshots.restore(recovered.snapshot)
        except SnapshotRefused as error:
            raise _damaged(path, f"its snapshot is invalid: {error.__cause__ or error}") from error
    if not recovered.entries:
        if recovered.term or recovered.snapshot is not None:
            raise _damaged(path, "its log is missing")
        return
    first, last = recovered.entries[0][1], recovered.entries[-1]
    if first > max(covered, 1) or last[1] < covered:
        raise _damaged(
            path, f"its log ({first} to {last[1]}) does not continue its snapshot ({covered})"
        )
    if last[2] > recovered.term:
        raise _damaged(path, f"its log has term {last[2]}, above the stored term {recovered.term}")


def _damaged(path: str, reason: str) -> JournalRefused:
    """Build the error for a damaged journal, with recovery advice."""
    return JournalRefused(f"{path}: {reason}; {RECOVERY_ADVICE}")
