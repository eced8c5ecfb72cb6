"""The `withhold-snapshot` patch: an outvoted leader gives its log to peers, but not its state.

An outvoted node's state is wrong, but its log is not, and may be the only complete one. So it can
be elected. If it then sent its snapshot to a healthy peer, the two would be the majority. It leaves
that peer to a healthy successor instead, and the cluster has no working leader until one is back.
It offers the leadership itself, because too few peers may follow it for its term to begin.

In place of each chunk, it asks whether the peer has its oldest entry. A peer's reply to a mismatch
names only its commit index, so the peer may be able to follow the log after all.

Never to send the snapshot would stop a cluster for ever in which no better state is left. It is
sent once every other voter is connected and cannot take over: it keeps denying that entry, stays in
quarantine, or is outvoted too.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from coordinator.consensus.base.adapter import logger
from coordinator.consensus.base.codec import Message
from coordinator.consensus.patches.base import (
    MemberOptions,
    MessageFilter,
    MessageObserver,
    RaftPatch,
)

DENIAL_S: Final = 10.0
"""For how long a peer must deny the oldest entry. The first denials may answer earlier appends."""
LOG_INTERVAL_S: Final = 10.0
PAUSE_TIMEOUTS: Final = 3
"""For how many election timeouts a leader that has stepped down lets the others campaign first."""


@dataclass(slots=True)
class _Denials:
    """When a peer first and last said that it lacks an entry, or that it is quarantined."""

    first_s: float
    last_s: float


class WithholdSnapshot(RaftPatch):
    """Lets an outvoted leader send its snapshot only as a last resort."""

    name = "withhold-snapshot"

    def __init__(self) -> None:
        self._denials: dict[str, _Denials] = {}
        self._is_last_resort = False
        """This lasts for the term, because the first peer to get the state then has the log."""
        self._next_log_s = 0.0

    def prepare(self, options: MemberOptions) -> None:
        """Ask to be consulted before each chunk."""
        options.snapshots.is_withheld = self._is_withheld

    def _is_withheld(self) -> bool:
        return self.raft.is_outvoted and not self._is_last_resort

    def outgoing(self) -> Mapping[str, MessageFilter]:
        """Replace each withheld chunk."""
        return {"append_entries": self._ask_for_oldest_entry}

    def delivered(self) -> Mapping[str, MessageObserver]:
        """Note which peers can follow the log."""
        return {"next_node_idx": self._on_reply}

    def _ask_for_oldest_entry(self, _peer: str, message: Message) -> Message:
        if "serialized" not in message or not self._is_withheld():
            return message
        engine = self.raft.engine
        return {
            "type": "append_entries",
            "term": engine.term,
            "commit_index": min(engine.commit_index, engine.first_index),
            "entries": [],
            "prevLogIdx": engine.first_index,
            "prevLogTerm": engine.entry_term(engine.first_index),
        }

    def _on_reply(self, peer: str, message: Message) -> None:
        raft, engine = self.raft, self.raft.engine
        if not (engine.is_leader and self._is_withheld()):
            return
        member, next_index = raft.members[peer], message["next_node_idx"]
        if message["success"]:
            if peer in raft.available() or next_index <= engine.last_index:
                self._denials.pop(peer, None)
            # PySyncObj ignores an index that the peer has acknowledged before.
            engine.next_index[member] = max(engine.next_index[member], next_index)
        elif message["reset"] and next_index <= engine.first_index:
            self._record_denial(peer)
            if not self._hand_over() and self._is_stuck(peer):
                self._decide(peer)

    def _hand_over(self) -> bool:
        """Offer the leadership to a healthy peer with the whole log. False if there is none."""
        raft = self.raft
        available = raft.available()
        successors = sorted(available - raft.outvoted_peers - {raft.name})
        if not any(map(raft.offer_leadership, successors)):
            return False
        if not raft.quorum.is_majority(available):
            # The peer needs a recovery election, in which nobody votes while there is a leader.
            raft.engine.step_down()
            pause_s = PAUSE_TIMEOUTS * raft.config.election_timeout_s[1]
            raft.engine.set_election_deadline(raft.now + pause_s)
        return True

    def _record_denial(self, peer: str) -> None:
        now = self.raft.now
        self._denials.setdefault(peer, _Denials(now, now)).last_s = now

    def _is_stuck(self, peer: str) -> bool:
        denials = self._denials.get(peer)
        return denials is not None and denials.last_s - denials.first_s >= DENIAL_S

    def _decide(self, needy_peer: str) -> None:
        raft = self.raft
        others = raft.quorum.voters - {raft.name} - (raft.outvoted_peers & raft.links)
        awaited = sorted(voter for voter in others if not self._is_stuck(voter))
        if not awaited:
            self._is_last_resort = True
            logger.error(
                "outvoted_state_sent node=%s: no other voter has the newest entries, so the "
                "cluster continues with this node's state, which may be damaged",
                raft.name,
            )
        elif raft.now >= self._next_log_s:
            self._next_log_s = raft.now + LOG_INTERVAL_S
            logger.error(
                "outvoted_state_withheld node=%s peer=%s awaited=%s: start the awaited nodes, "
                "and keep their storage.dir",
                raft.name,
                needy_peer,
                ",".join(awaited),
            )

    def before_step(self) -> None:
        """Start afresh in each term, and note the quarantined peers, which may not reply."""
        raft = self.raft
        if not raft.engine.is_leader:
            self._is_last_resort = False
            self._denials.clear()
        elif self._is_withheld():
            for peer in raft.links - raft.available():
                self._record_denial(peer)

    def link_closed(self, peer: str) -> None:
        """Forget the peer's replies, because it may return with another journal."""
        self._denials.pop(peer, None)
