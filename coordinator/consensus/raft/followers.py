"""Remembers which followers lagged or reconnected recently. Only operators use this."""

from collections import deque
from dataclasses import dataclass, field
from math import inf
from typing import Final

from coordinator.consensus.raft.member import RaftMember

RECENT_S: Final = 60.0
LAG_MIN_S: Final = 0.3
"""Over two pings, which is how often an idle leader looks."""
_RECONNECTS_MAX: Final = 100


@dataclass(slots=True)
class FollowerRecord:
    """How far one follower trails the majority, in time."""

    index: int = 0
    probe_id: int = 0
    since_s: float = 0.0
    """A majority had acknowledged `index` and `probe_id` by this time."""
    worst_lag_s: float = 0.0
    worst_at_s: float = -inf
    linked_at_s: deque[float] = field(default_factory=lambda: deque(maxlen=_RECONNECTS_MAX))

    def lag_s(self, now: float) -> float:
        """Return a recent peak of the lag, or 0 if it was too short to measure."""
        return self.worst_lag_s if now - self.worst_at_s < RECENT_S else 0.0

    def reconnects(self, now: float) -> int:
        """Return how many links were opened recently."""
        return sum(now - at_s < RECENT_S for at_s in self.linked_at_s)


class Followers:
    """The leader's records for its term. Other nodes have none."""

    def __init__(self, raft: RaftMember) -> None:
        self._raft = raft
        self._observed_at_s = raft.now
        self.records: dict[str, FollowerRecord] = {}

    def link_opened(self, peer: str) -> None:
        """Count a new link, on which no earlier probe will be acknowledged."""
        self._raft.probe.acknowledged.pop(peer, None)
        if record := self.records.get(peer):
            record.linked_at_s.append(self._raft.now)

    def observe(self) -> None:
        """Compare each follower with the majority. Call this at least once per ping."""
        raft, now = self._raft, self._raft.now
        # After a stall of this node, the responses may be waiting unread.
        has_stalled = now - self._observed_at_s >= LAG_MIN_S
        self._observed_at_s = now
        peers = raft.peers if raft.engine.is_leader else ()
        self.records = {peer: self.records.get(peer) or FollowerRecord() for peer in peers}
        for peer, record in self.records.items():
            if has_stalled or peer not in raft.links or raft.peer_is_quarantined(peer):
                record.index = record.probe_id = 0
            elif self._has_caught_up(peer, record):
                record.index, record.probe_id = raft.engine.commit_index, raft.probe.confirmed_id
                record.since_s = now
            elif now - record.since_s >= max(LAG_MIN_S, record.lag_s(now)):
                record.worst_lag_s, record.worst_at_s = now - record.since_s, now

    def _has_caught_up(self, peer: str, record: FollowerRecord) -> bool:
        raft = self._raft
        has_entries = raft.engine.match_index.get(raft.members[peer], 0) >= record.index
        # Until its first acknowledgement, a follower may have had reasons to ignore probes.
        return has_entries and raft.probe.acknowledged.get(peer, inf) >= record.probe_id
