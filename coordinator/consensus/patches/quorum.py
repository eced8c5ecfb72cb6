"""Decide which members form a majority, and report the result to PySyncObj.

PySyncObj cannot change its voters safely and has no learners. It is therefore given every peer as a
read-only node, which it replicates to but never counts, and one voting node, `MAJORITY`. That node
votes and responds exactly when enough real voters have. It never acknowledges entries: the commit
index is advanced here, in one operation instead of PySyncObj's loop over each entry.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from coordinator.consensus.base.adapter import CANDIDATE, CallbackTransport, Member
from coordinator.consensus.base.codec import Message
from coordinator.consensus.base.membership import Membership
from coordinator.consensus.patches.adaptive_timeout import AdaptiveTimeout
from coordinator.consensus.patches.engine import Engine

MAJORITY: Final = Member("")


class MemberCache(dict[str, Member]):
    """One `Member` per name. PySyncObj uses them as keys, so its lookups succeed on identity."""

    def __missing__(self, name: str) -> Member:
        member = self[name] = Member(name)
        return member


class Quorum:
    """One node's member lists, and its count of votes and acknowledgements."""

    def __init__(
        self,
        name: str,
        engine: Engine,
        transport: CallbackTransport,
        initial: Membership,
        adaptive_timeout: AdaptiveTimeout,
    ) -> None:
        self._name = name
        self._engine = engine
        self._transport = transport
        self.adaptive_timeout = adaptive_timeout
        self.members = MemberCache()
        self.peers: tuple[str, ...] = ()
        """The other members of the latest list. A leader replicates to these."""
        self.recovery: Mapping[str, str] | None = None
        """If the next election must be a recovery election, the quarantined members' nonces."""
        self.recovery_term = 0
        """The term of the last recovery election that this node started."""
        self._votes: list[str] = []
        self.set_members(initial, initial, (), 0.0)

    def set_members(
        self, committed: Membership, latest: Membership, links: Collection[str], now: float
    ) -> None:
        """Count majorities in `latest` from now on."""
        self.committed, self.latest, self.voters = committed, latest, latest.voters
        before, self.peers = self.peers, tuple(sorted(latest.addresses.keys() - {self._name}))
        self._voting_peers = [self.members[peer] for peer in self.peers if peer in self.voters]
        for peer in sorted({*before} - {*self.peers}):
            self._transport.stop_replicating(self.members[peer])
        for peer in sorted({*self.peers} - {*before}):
            member = self.members[peer]
            self._transport.start_replicating(member)
            self._engine.response_times[member] = now
            if peer not in links:
                self._transport.disconnect(member)

    @property
    def candidates(self) -> frozenset[str]:
        """Every member that may be campaigning, as far as this node knows."""
        return self.committed.candidates | self.latest.candidates

    def is_joining(self, name: str) -> bool:
        """Return whether `name` is a learner, or its promotion is not committed yet."""
        return name in (self.committed.learner, self.latest.learner)

    def is_majority(self, names: Iterable[str]) -> bool:
        """Return whether these members include a majority of the voters."""
        return sum(name in self.voters for name in names) * 2 > len(self.voters)

    # Elections.

    def elects(self, peers: Iterable[str], *, is_recovery: bool) -> bool:
        """Return whether the votes of `peers` elect this node."""
        names = [self._name, *peers]
        if self._name not in self.voters:
            return False
        return self.candidates.issubset(names) if is_recovery else self.is_majority(names)

    def vote_request(self, message: Message) -> Message:
        """Mark a vote or pre-vote request if it is part of a recovery election."""
        return message if self.recovery is None else {**message, "recovery": self.recovery}

    def start_election(self) -> None:
        """Start counting the votes of the current term."""
        self._votes.clear()
        if self.recovery is not None:
            self.recovery_term = self._engine.term

    def add_vote(self, peer: str, term: int) -> None:
        """Count a vote."""
        if term == self._engine.term and self._engine.role == CANDIDATE:
            self._votes.append(peer)
            self.report_votes()

    def report_votes(self) -> None:
        """Make a candidate the leader if it has enough votes, and has synced its own."""
        engine = self._engine
        if engine.role != CANDIDATE or engine.log.has_unsynced_vote:
            return
        if self.elects(self._votes, is_recovery=self.recovery_term == engine.term):
            self._transport.deliver(MAJORITY, {"type": "response_vote", "term": engine.term})

    # Replication. A leader is always a voter.

    def report_progress(self, now: float) -> None:
        """Commit what a majority has, and tell a leader when a majority last responded."""
        engine = self._engine
        if engine.is_leader:
            reached = self._reached(engine.match_index, engine.log.synced_index)
            reached = min(reached, engine.last_index)
            # An entry of an earlier term is committed only together with one of this term.
            if reached > engine.commit_index and engine.entry_term(reached) == engine.term:
                engine.advance_commit(reached)
            responded_at_s = self.responded_at_s
            self.adaptive_timeout.record_contact(engine.term, min(responded_at_s, now))
            engine.response_times[MAJORITY] = responded_at_s + self.adaptive_timeout.extra_s(now)

    @property
    def responded_at_s(self) -> float:
        """On the leader, when a majority last responded. Infinite for a single voter."""
        return self._reached(self._engine.response_times, float("inf"))

    def _reached[Number: (int, float)](
        self, values: Mapping[Member, Number], own: Number
    ) -> Number:
        """Return the highest value that a majority has reached."""
        ranked = sorted([values[peer] for peer in self._voting_peers] + [own], reverse=True)
        return ranked[len(self.voters) // 2]
