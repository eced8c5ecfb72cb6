"""Patches that keep PySyncObj out of its unbounded or faulty code paths."""

from collections.abc import Callable, Mapping
from typing import Final

from coordinator.consensus.base.adapter import logger
from coordinator.consensus.base.codec import Message
from coordinator.consensus.base.interface import (
    ENTRY_BYTES_MAX,
    IN_FLIGHT_MAX,
    ApplyFailed,
    UnknownEntry,
)
from coordinator.consensus.patches.base import (
    MemberContext,
    MemberOptions,
    MessageFilter,
    MessageObserver,
    RaftPatch,
)

BATCH_BYTES: Final = 2 << 20
"""Size limit of a batch of entries. It is twice the largest entry, so that PySyncObj's faulty entry
splitting is never used."""
APPEND_ENTRIES_MAX: Final = 2_048
"""Entries per append message. They take 5 ms to read, and a step collects fewer even at 100,000
writes/s."""
APPENDS_PER_STEP_MAX: Final = 4
"""Append messages per peer and step. They take a few milliseconds to encode, and are enough to keep
the link and the disk busy."""
LOG_BYTES_MAX: Final = 256 << 20
"""Size limit of the log. It bounds memory when entries are not being committed and thus cannot be
compacted."""
ERROR_TEXT_MAX: Final = 200


class NonEmptyLog(RaftPatch):
    """Keeps the log non-empty, because PySyncObj reads its first and last entry on every tick."""

    name = "journal-floor"

    def prepare(self, options: MemberOptions) -> None:
        """Keep at least two entries after a compaction and one after a truncation."""
        options.log.keep_tail = 2
        options.log.keep_head = 1


class CatchApplyErrors(RaftPatch):
    """Turns an exception in `apply` into an `ApplyFailed` result, identically on every node.

    PySyncObj would retry the entry on every tick, before any other work, and hang all nodes.
    `UnknownEntry` is fatal instead, because other nodes can apply that entry.
    """

    name = "total-apply"

    def prepare(self, options: MemberOptions) -> None:
        """Wrap the state machine's `apply`."""
        options.apply = self._wrap(options.apply)

    def _wrap(self, apply: Callable[[int, bytes], object]) -> Callable[[int, bytes], object]:
        def guarded_apply(index: int, payload: bytes) -> object:
            try:
                return apply(index, payload)
            except UnknownEntry as unknown:
                self.raft.fail(f"entry {index} cannot be read: {unknown}")
                raise
            except Exception as error:  # noqa: BLE001 - any error becomes a result
                logger.exception("apply_raised index=%d bytes=%d", index, len(payload))
                return ApplyFailed(index, f"{type(error).__name__}: {error}"[:ERROR_TEXT_MAX])

        return guarded_apply


class ResourceLimits(RaftPatch):
    """Limits entries, batches, queues and the log."""

    name = "bounded"

    def __init__(self) -> None:
        self._paused: set[str] = set()
        self._appends: dict[str, int] = {}

    def attach(self, raft: MemberContext) -> None:
        """Limit the entries per message."""
        super().attach(raft)
        raft.engine.append_entries_max = APPEND_ENTRIES_MAX

    def prepare(self, options: MemberOptions) -> None:
        """Set the limits."""
        options.settings["appendEntriesBatchSizeBytes"] = BATCH_BYTES
        options.entry_bytes_max = ENTRY_BYTES_MAX
        options.in_flight_max = IN_FLIGHT_MAX
        options.log_bytes_max = LOG_BYTES_MAX

    def before_step(self) -> None:
        """Pause sending to congested peers. Their entries stay in the log."""
        raft = self.raft
        self._appends.clear()
        if not raft.engine.is_leader:
            return
        for peer in raft.peers:
            if peer in raft.links and raft.is_congested(peer):
                raft.engine.connected.discard(self.raft.members[peer])
                self._paused.add(peer)

    def outgoing(self) -> Mapping[str, MessageFilter]:
        """Limit the appends per peer and step. The next step sends the rest."""
        return {"append_entries": self._limit_appends}

    def _limit_appends(self, peer: str, message: Message) -> Message:
        if message.get("entries"):
            raft, member = self.raft, self.raft.members[peer]
            sent = self._appends[peer] = self._appends.get(peer, 0) + 1
            lacks_more = raft.engine.next_index[member] <= raft.engine.last_index
            if sent >= APPENDS_PER_STEP_MAX and lacks_more:
                # Marking the peer as disconnected is the only way out of PySyncObj's send loop.
                raft.engine.connected.discard(member)
                self._paused.add(peer)
                raft.has_unsent_entries = True
        return message

    def after_step(self) -> None:
        """Resume sending to paused peers."""
        if self._paused:
            for peer in self._paused & self.raft.links:
                self.raft.engine.connected.add(self.raft.members[peer])
            self._paused.clear()


class NoForwarding(RaftPatch):
    """Ensures that only this node's own proposals are appended, and that each gets a result.

    PySyncObj accepts commands from peers, and never calls the callbacks of entries that an
    installed snapshot covers.
    """

    name = "once"

    def incoming(self) -> Mapping[str, MessageFilter]:
        """Drop forwarded commands and their responses."""
        return {"apply_command": _drop, "apply_command_response": _drop}

    def delivered(self) -> Mapping[str, MessageObserver]:
        """Report an unknown outcome for pending proposals that a snapshot covered."""
        return {"append_entries": self._fail_covered}

    def _fail_covered(self, _peer: str, message: Message) -> None:
        if "prevLogIdx" not in message:
            self.raft.engine.fail_skipped()


def _drop(_peer: str, _message: Message) -> None:
    return None
