"""Collect a member's outgoing messages, and hold each promise until the journal can keep it.

All other messages leave during a sync, so a slow disk does not make a node look dead.
"""

from collections import deque
from typing import Final, NamedTuple

from coordinator.consensus.base.codec import Message, pack
from coordinator.consensus.storage.memory_log import MemoryLog

Frames = dict[str, list[bytes]]
"""Encoded messages by peer."""


class _Held(NamedTuple):
    sync_number: int
    peer: str
    frame: bytes


class Outbox:
    """The messages that a member has not sent yet. Held messages keep their order."""

    def __init__(self, log: MemoryLog) -> None:
        self._log: Final = log
        self._ready: Frames = {}
        self._held: deque[_Held] = deque()
        self._unanswered: set[str] = set()

    def add(self, peer: str, message: Message) -> None:
        """Queue a message."""
        log = self._log
        if log.has_unsynced_changes and _must_wait(message, log):
            self._held.append(_Held(log.syncs_needed, peer, pack(message)))
            if message["type"] == "next_node_idx":
                self._unanswered.add(peer)
        else:
            self._ready.setdefault(peer, []).append(pack(message))

    def release(self) -> None:
        """Make the messages ready whose sync has ended."""
        while self._held and self._held[0].sync_number <= self._log.syncs_done:
            _, peer, frame = self._held.popleft()
            self._ready.setdefault(peer, []).append(frame)
        if not self._held:
            self._unanswered.clear()

    def take(self) -> Frames:
        """Remove and return the messages that are ready."""
        taken, self._ready = self._ready, {}
        return taken

    def take_unanswered(self) -> list[str]:
        """Return the peers for which an acknowledgement was held since the last call."""
        peers = sorted(self._unanswered)
        self._unanswered.clear()
        return peers

    def discard(self, peer: str) -> None:
        """Drop the messages for `peer`, so that none reaches a later process of that name."""
        self._ready.pop(peer, None)
        self._held = deque(held for held in self._held if held.peer != peer)

    def clear(self) -> None:
        """Drop all messages."""
        self._ready.clear()
        self._held.clear()


def _must_wait(message: Message, log: MemoryLog) -> bool:
    """Whether a peer would rely on something that a crash could still make this node forget."""
    match message["type"]:
        case "next_node_idx":
            return bool(message["success"])
        case "append_entries" | "request_vote":
            # `Quorum` counts this node's own entries and vote only once they are synced. But voters
            # remember the term of a recovery election, so a crash must not free it for another.
            return "recovery" in message
        case "rejoin":
            return log.has_unsynced_note("nonce")
        case "admitted":
            return log.has_unsynced_note("admitted")
        case (
            "probe"
            | "probe_ack"
            | "pre_vote"
            | "pre_vote_ok"
            | "higher_term"
            | "timeout_now"
            | "members"
        ):
            return False
        case _:
            return True
