"""The in-memory Raft log."""

from collections.abc import Callable
from typing import Any

from coordinator.consensus.base.adapter import Entry


class MemoryLog:
    """Implements PySyncObj's journal interface on a list and tracks its size in bytes.

    Truncation leaves at least `keep_head` entries and compaction `keep_tail` (see `journal-floor`).
    Compaction also keeps entries from index `keep_from()` on, unless the log is longer than
    `keep_from_max` (see `snapshot-cap`).
    """

    is_durable = False
    has_unsynced_changes = False
    syncs_done = 0
    syncs_needed = 0
    """The value of `syncs_done` at which every change so far is durable."""
    path = ""

    def __init__(self) -> None:
        self._entries: list[Entry] = []
        self.size_bytes = 0
        self.keep_head = 0
        self.keep_tail = 0
        self.keep_from: Callable[[], int | None] = lambda: None
        self.keep_from_max = 0
        self._term = 0
        self._vote: str | None = None
        self.notes: dict[str, str] = {}

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry."""
        self._entries.append((command, idx, term))
        self.size_bytes += len(command)

    def extend(self, entries: list[Entry]) -> None:
        """Append several entries."""
        self._entries += entries
        self.size_bytes += sum([len(entry[0]) for entry in entries])

    def clear(self) -> None:
        """Delete all entries."""
        self._entries = []
        self.size_bytes = 0

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Delete the entries from this list position on."""
        position = max(entryFrom, self.keep_head)
        self.size_bytes -= sum(len(entry[0]) for entry in self._entries[position:])
        del self._entries[position:]

    def deleteEntriesTo(self, entryTo: int) -> None:
        """Delete the entries before this list position."""
        position = min(entryTo, len(self._entries) - self.keep_tail)
        needed_index = self.keep_from()
        if needed_index is not None and len(self._entries) <= self.keep_from_max:
            position = min(position, needed_index - self._entries[0][1])
        if position > 0:
            self.size_bytes -= sum(len(entry[0]) for entry in self._entries[:position])
            # Delete in place: the garbage collector would traverse a new, possibly long, list.
            del self._entries[:position]

    def __getitem__(self, item: Any) -> Any:
        return self._entries[item]

    def __len__(self) -> int:
        return len(self._entries)

    def _destroy(self) -> None:
        pass

    def note(self, name: str, value: str) -> None:
        """Set a node metadata value, which is stored with the log."""
        self.notes[name] = value

    @property
    def is_behind(self) -> bool:
        """Whether disk work remains. Always False in memory."""
        return False

    @property
    def is_syncing(self) -> bool:
        """Whether a sync is in progress."""
        return False

    @property
    def synced_index(self) -> int:
        """The index up to which the entries are as safe as this log can keep them."""
        return self._entries[-1][1]

    @property
    def has_unsynced_vote(self) -> bool:
        """Whether a change of term or vote has not been synced yet."""
        return False

    def has_unsynced_note(self, name: str) -> bool:  # noqa: ARG002 - `Journal` uses it
        """Return whether a change of this note has not been synced yet."""
        return False

    @property
    def file_fault(self) -> str | None:
        """Why a restart would not find the journal."""
        return None

    def sync(self) -> None:
        """Do nothing: there is no disk."""

    def close(self) -> None:
        """Do nothing: there are no resources to release."""

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Do nothing: the commit index is recovered from the snapshot and the leader."""

    def getRaftCommitIndex(self) -> int:
        """Return 1, because the first entry is always committed."""
        return 1

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Set the term and vote."""
        self._term, self._vote = term, votedForNodeId

    def getCurrentTerm(self) -> int:
        """Return the stored term."""
        return self._term

    def getVotedForNodeId(self) -> str | None:
        """Return the stored vote."""
        return self._vote

    def onOneSecondTimer(self) -> None:
        """Do nothing: there is no periodic work."""
