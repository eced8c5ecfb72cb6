"""The `snapshot-cap` patch: send and install snapshots safely.

A follower reads a large snapshot in slices. Meanwhile it accepts no entries and replies to appends
with a keepalive. Without a reply, a leader with one live follower would step down; with the normal
mismatch reply, it would resend the snapshot. The first append after the last slice triggers the
installation.

A received snapshot commits nothing until it is installed, in the same transaction as the new log.
If its entries are already in the log, it only advances the commit index. Installing it would drop
later entries, which may have been acknowledged.
"""

from collections.abc import Mapping
from typing import Final

from coordinator.consensus.base.adapter import Entry
from coordinator.consensus.base.codec import Message
from coordinator.consensus.patches.base import (
    MemberOptions,
    MessageFilter,
    MessageObserver,
    RaftPatch,
)
from coordinator.consensus.storage.snapshots import LAST_CHUNK

CHUNKS_PER_STEP_MAX: Final = 8
"""Snapshot chunks sent to a peer per step. Their 2 MiB are enough for a fast link, and small for
the event loop and the peer's buffer."""
KEEP_FACTOR: Final = 4
"""While a peer receives a snapshot, the log may grow to this multiple of the compaction limit."""


class SafeSnapshots(RaftPatch):
    """Commits nothing until a snapshot is installed, and rejects stale or corrupt snapshots."""

    name = "snapshot-cap"

    def __init__(self) -> None:
        self._chunks: dict[str, int] = {}
        self._paused: set[str] = set()
        self._installing = False
        self._needs_keepalive = False
        self._known_index: int | None = None
        self._applied_before = 0

    def prepare(self, options: MemberOptions) -> None:
        """Check snapshots before installing them, and retain the log for slow receivers."""
        options.snapshots.should_install = self._should_install
        options.log.keep_from = options.snapshots.oldest_needed_index
        options.log.keep_from_max = KEEP_FACTOR * options.config.compaction_min_entries

    def incoming(self) -> Mapping[str, MessageFilter]:
        """Zero the commit index of snapshot messages."""
        return {"append_entries": self._filter_append}

    def delivered(self) -> Mapping[str, MessageObserver]:
        """Complete an installation, and track which peers acknowledged a snapshot."""
        return {"append_entries": self._after_append, "next_node_idx": self._after_ack}

    def outgoing(self) -> Mapping[str, MessageFilter]:
        """Limit the chunks sent per step, and do not acknowledge a corrupt snapshot."""
        return {"append_entries": self._limit_chunks, "next_node_idx": self._filter_ack}

    def _filter_append(self, _peer: str, message: Message) -> Message:
        store = self.raft.snapshots
        is_snapshot = "prevLogIdx" not in message
        if message["term"] < self.raft.engine.term:
            return {**message, "commit_index": 0} if is_snapshot else message
        if store.is_received:
            return self._install_or_wait(message)
        if not is_snapshot:
            return message
        chunk = message.get("serialized")
        if chunk is None or not chunk[2]:
            # The local log has not been matched with the leader's, so commit none of it.
            self._needs_keepalive = True
            return {**message, "commit_index": 0}
        store.setTransmissionData(chunk)
        if not self._is_in_log():
            store.read_slice()
        return self._install_or_wait(message)

    def _is_in_log(self) -> bool:
        """Return whether the log already contains everything in the received snapshot."""
        covered = self.raft.snapshots.covered
        return covered is not None and not self._should_install(covered)

    def _install_or_wait(self, message: Message) -> Message:
        """Turn an append into an install request, or a heartbeat until the snapshot is read."""
        store = self.raft.snapshots
        self._known_index = None
        is_in_log = self._is_in_log()
        heartbeat = {"type": message["type"], "term": message["term"], "commit_index": 0}
        if not store.is_read and not is_in_log:
            self._needs_keepalive = store.is_received
            return heartbeat
        self._installing = True
        self._applied_before = self.raft.engine.applied_index
        return {**heartbeat, "serialized": LAST_CHUNK}

    def _should_install(self, last: Entry) -> bool:
        """Return False if the log contains `last`: installing would drop the later entries."""
        engine = self.raft.engine
        _, index, term = last
        if index <= engine.commit_index or engine.entry_term(index) == term:
            self._known_index = index
            return False
        return True

    def _filter_ack(self, _peer: str, message: Message) -> Message | None:
        if not self._installing:
            return message
        if self._known_index is not None:
            return {**message, "next_node_idx": self._known_index + 1}
        if self.raft.engine.applied_index > self._applied_before:
            return message
        return None  # the snapshot was corrupt

    def _after_append(self, peer: str, _message: Message) -> None:
        engine = self.raft.engine
        if self._needs_keepalive:
            self._needs_keepalive = False
            self.raft.send_keepalive(peer)
        if not self._installing:
            return
        self._installing = False
        if self._known_index is not None:
            # A snapshot covers only committed entries, and the log contains all of them.
            engine.advance_commit(self._known_index)
        elif engine.applied_index > self._applied_before:
            engine.advance_commit(engine.applied_index)

    def _after_ack(self, peer: str, message: Message) -> None:
        if message["success"]:
            member = self.raft.members[peer]
            self.raft.snapshots.acknowledged(member, message["next_node_idx"] - 1)

    def _limit_chunks(self, peer: str, message: Message) -> Message:
        if "serialized" not in message:
            return message
        chunk = message["serialized"]
        sent = self._chunks[peer] = self._chunks.get(peer, 0) + 1
        if chunk is None or (sent >= CHUNKS_PER_STEP_MAX and not chunk[2]):
            # Marking the peer as disconnected is the only way out of PySyncObj's send loop.
            self.raft.engine.connected.discard(self.raft.members[peer])
            self._paused.add(peer)
        return message

    def before_step(self) -> None:
        """Cancel outgoing snapshots if this node no longer leads."""
        if not self.raft.engine.is_leader:
            self.raft.snapshots.cancel_transfers()

    def after_step(self) -> None:
        """Resume sending to paused peers."""
        self._chunks.clear()
        for peer in self._paused:
            self.raft.engine.connected.add(self.raft.members[peer])
        self._paused.clear()

    def link_closed(self, peer: str) -> None:
        """Keep `after_step` from marking a disconnected peer as connected."""
        self._paused.discard(peer)
