"""Measures which followers lagged or reconnected recently. It only reads Raft's state.

A count of missing entries would not show a slow follower of an idle cluster, so lag is a time. The
leader notes what a majority has acknowledged, and times how long each follower needs to reach that
target. The follower then gets a new one.
"""

from collections import deque
from dataclasses import dataclass, field
from math import inf
from typing import Final

from coordinator.consensus.raft.member import RaftMember

RECENT_S: Final = 60.0
LAG_MIN_S: Final = 0.3
"""Over two pings, which is how often an idle leader looks."""
_RECONNECTS_MAX: Final = 100


@dataclass(frozen=True, slots=True)
class _Target:
    """The last entry and probe round that a majority had acknowledged at `set_at_s`."""

    index: int
    probe_id: int
    set_at_s: float


@dataclass(slots=True)
class FollowerRecord:
    """One follower's recent lag and links."""

    target: _Target | None = None
    """None while the lag cannot be measured."""
    worst_lag_s: float = 0.0
    worst_at_s: float = -inf
    linked_at_s: deque[float] = field(default_factory=lambda: deque(maxlen=_RECONNECTS_MAX))

    def observe_lag(self, lag_s: float, now: float) -> None:
        """Keep this lag if it is the worst recent one."""
        if lag_s >= max(LAG_MIN_S, self.lag_s(now)):
            self.worst_lag_s, self.worst_at_s = lag_s, now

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
        self._records: dict[str, FollowerRecord] = {}

    def record_of(self, peer: str) -> FollowerRecord:
        """Return a peer's record, which is empty if the peer has not been observed."""
        return self._records.get(peer) or FollowerRecord()

    def link_opened(self, peer: str) -> None:
        """Count a new link."""
        if record := self._records.get(peer):
            record.linked_at_s.append(self._raft.now)

    def observe(self) -> None:
        """Compare each follower with the majority. Call this at least once per ping."""
        raft, now = self._raft, self._raft.now
        # After a stall of this node, the responses may be waiting unread.
        has_stalled = now - self._observed_at_s >= LAG_MIN_S
        self._observed_at_s = now
        peers = raft.peers if raft.engine.is_leader else ()
        self._records = {peer: self.record_of(peer) for peer in peers}
        for peer, record in self._records.items():
            if has_stalled or peer not in raft.links or raft.peer_is_quarantined(peer):
                record.target = None
            elif record.target is None or self._has_reached(peer, record.target):
                record.target = _Target(raft.engine.commit_index, raft.probe.confirmed_id, now)
            else:
                record.observe_lag(now - record.target.set_at_s, now)

    def _has_reached(self, peer: str, target: _Target) -> bool:
        raft = self._raft
        has_entries = raft.engine.match_index.get(raft.members[peer], 0) >= target.index
        return has_entries and not raft.probe.is_behind(peer, target.probe_id)
