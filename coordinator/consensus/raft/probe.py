"""Confirm that this node still leads: send a probe to every peer and wait for a majority.

One round is in flight at a time. Requests that arrive meanwhile share the next one, so a thousand
concurrent callers cost two rounds.

Only a round that starts after a request can confirm leadership for that request.
"""

from collections.abc import Callable
from typing import Final

from coordinator.consensus.base.codec import Message
from coordinator.consensus.patches.base import MemberContext

RESEND_S: Final = 0.1
"""Interval for resending a probe, which a broken link may have lost."""

PACE_S: Final = 0.002
"""Minimum interval between rounds under load. A lone caller never waits for it.

A round costs a three-node cluster about as much as three executor heartbeats.
"""
BUSY_CALLERS: Final = 4
"""A round shared by this many callers indicates load, so the next round is paced."""

FULL_ROUND_CALLERS: Final = 32
"""With this many callers waiting, a round is not delayed to collect more."""

ProbeCallback = Callable[[int | None], None]
"""Called once with the confirmed term, or None when this node does not lead."""


class LeadershipProbe:
    """The probe rounds of one member. Callbacks run when their round completes."""

    def __init__(self, raft: MemberContext) -> None:
        self._raft = raft
        self._id = 0
        self._term = 0
        self._acks: set[str] = set()
        self._sent_at_s = 0.0
        self._in_flight: list[ProbeCallback] = []
        self._next: list[ProbeCallback] = []
        self._next_at_s = 0.0
        self._wanted_at_s = 0.0
        self._began_at_s = self._last_round_s = 0.0
        self.confirmed_id = 0
        """The latest round that a majority has acknowledged."""
        self._acknowledged: dict[str, int] = {}
        """The latest round that each peer has acknowledged in this term."""

    def round_s(self, now: float) -> float:
        """Return how long the term's last round took, or the one in flight if that is longer."""
        return max(self._last_round_s, now - self._began_at_s if self._in_flight else 0.0)

    def is_behind(self, peer: str, round_id: int) -> bool:
        """Return whether `peer` acknowledges probes, but has not reached this round.

        Until its first acknowledgement, a peer may be ignoring probes, as it does in quarantine.
        """
        return peer in self._acknowledged and self._acknowledged[peer] < round_id

    def link_opened(self, peer: str) -> None:
        """Stop expecting `peer` to acknowledge the probes that were sent on its previous link."""
        self._acknowledged.pop(peer, None)

    def request(self, callback: ProbeCallback, by_s: float) -> None:
        """Join the next round, which is due by `by_s`.

        A round that is already in flight proves nothing, because it started before this request.
        """
        self._wanted_at_s = min(self._wanted_at_s, by_s) if self._next else by_s
        self._next.append(callback)

    def step(self) -> None:
        """Start, resend or fail rounds. Called in each step after the tick."""
        raft = self._raft
        if self.confirmed_id and not raft.engine.is_leader:
            self.confirmed_id, self._last_round_s, self._acknowledged = 0, 0.0, {}
        if not (self._next or self._in_flight):
            return
        if self._in_flight and (not raft.engine.is_leader or raft.engine.term != self._term):
            self._finish(None)
        if not raft.engine.is_leader:
            self._in_flight, self._next = self._next, []
            self._finish(None)
            return
        if self._in_flight:
            if raft.now - self._sent_at_s >= RESEND_S:
                self._send()
                self._check_quorum()  # the peer that it waits for may have been removed
            return
        # `due_s` requires an applied entry of this term, so a confirmed leader's state is current.
        if self.due_s(raft.now) == 0.0:
            self._id += 1
            self._term, self._began_at_s = raft.engine.term, raft.now
            self._acks = set()
            self._in_flight, self._next = self._next, []
            is_busy = len(self._in_flight) >= BUSY_CALLERS and raft.peers
            self._next_at_s = raft.now + PACE_S if is_busy else 0.0
            self._send()
            self._check_quorum()

    def due_s(self, now: float) -> float | None:
        """Return the time until the next round should start, or None if none can."""
        if self._in_flight or not self._next or not self._raft.is_ready_leader:
            return None  # any change to these conditions triggers a step
        if not self._raft.peers or len(self._next) >= FULL_ROUND_CALLERS:
            return max(0.0, self._next_at_s - now)
        return max(0.0, max(self._wanted_at_s, self._next_at_s) - now)

    def _send(self) -> None:
        self._sent_at_s = self._raft.now
        for peer in self._raft.peers:
            if peer not in self._acks:
                self._raft.send(peer, {"type": "probe", "id": self._id, "term": self._term})

    def on_probe(self, peer: str, message: Message) -> None:
        """Acknowledge a probe only if it comes from the leader of the current term."""
        engine = self._raft.engine
        if engine.leader == peer and engine.term == message["term"] and not engine.is_leader:
            ack = {"type": "probe_ack", "id": message["id"], "term": message["term"]}
            self._raft.send(peer, ack)

    def on_ack(self, peer: str, message: Message) -> None:
        """Count an acknowledgement for the round in flight."""
        self._acknowledged[peer] = message["id"]
        if self._in_flight and message["id"] == self._id and message["term"] == self._term:
            self._acks.add(peer)
            self._check_quorum()

    def _check_quorum(self) -> None:
        engine = self._raft.engine
        if not engine.is_leader or engine.term != self._term:
            self._finish(None)
        elif self._raft.quorum.is_majority((self._raft.name, *self._acks)):
            self.confirmed_id, self._last_round_s = self._id, self._raft.now - self._began_at_s
            self._finish(self._term)

    def _finish(self, term: int | None) -> None:
        callbacks, self._in_flight = self._in_flight, []
        for callback in callbacks:
            callback(term)
