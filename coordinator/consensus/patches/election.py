"""Patches that make a stale leader resign (`step-down`) and avoid futile elections (`pre-vote`).

A node that grants a pre-vote delays its own, to avoid a split vote. It does so for only one round
per peer, because a peer with a slow link keeps asking and never wins.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from coordinator.consensus.base.adapter import logger
from coordinator.consensus.base.codec import Message
from coordinator.consensus.patches.base import MemberOptions, MessageFilter, RaftPatch

REQUEST_INTERVAL_S: Final = 0.1
"""How often an unanswered pre-vote is repeated."""
ROUND_S: Final = 0.4
"""How long granted pre-votes stay valid: longer than a slow round trip, but shorter than an
election timeout."""
BROKEN_LINK_JITTER_S: Final = 0.08
"""Random delay before a pre-vote, because all followers notice a killed leader at once. It lets one
follower finish before the next starts."""
YIELD_S: Final = 0.15
"""After granting a pre-vote, a node delays its own election by this long."""


class _Grant(NamedTuple):
    term: int
    at_s: float


class StepDown(RaftPatch):
    """Makes a stale leader step down, on its fallback timeout or on learning a higher term."""

    name = "step-down"

    def prepare(self, options: MemberOptions) -> None:
        """Set the fallback timeout, which expires before another leader can be elected."""
        options.settings["leaderFallbackTimeout"] = options.config.fallback_timeout_s

    def incoming(self) -> Mapping[str, MessageFilter]:
        """Reply to stale appends with `higher_term`, and adopt the term of such a reply."""
        return {"append_entries": self._reject_stale_append, "higher_term": self._adopt_term}

    def _reject_stale_append(self, peer: str, message: Message) -> Message | None:
        term = self.raft.engine.term
        if message["term"] >= term:
            return message
        self.raft.send(peer, {"type": "higher_term", "term": term})
        return None

    def _adopt_term(self, peer: str, message: Message) -> None:
        engine = self.raft.engine
        if message["term"] > engine.term:
            logger.info(
                "higher_term_told node=%s by=%s term=%d former=%d",
                self.raft.name,
                peer,
                message["term"],
                engine.term,
            )
            engine.enter_term(message["term"], None)


class PreVote(RaftPatch):
    """Starts an election only after a majority has said that it would vote for this node.

    Nodes in contact with a leader grant no votes, so a node with one bad link cannot depose the
    leader. The target of a leadership transfer skips the pre-vote.

    A node that is still syncing a vote neither asks for pre-votes nor grants them. On slow disks,
    each election would otherwise be replaced by the next before its votes were counted.
    """

    name = "pre-vote"

    def __init__(self) -> None:
        self._heard_at_s: float | None = None
        self._round = 0
        self._round_term = 0
        self._round_ends_s = 0.0
        self._next_request_s = 0.0
        self._granted: set[str] = set()
        self._transfer_term = 0
        self._first_grants: dict[str, _Grant] = {}
        """By peer, since the last contact with a leader."""

    def incoming(self) -> Mapping[str, MessageFilter]:
        """Track contact with the leader, filter vote requests and handle pre-votes."""
        return {
            "append_entries": self._record_leader_contact,
            "request_vote": self._filter_vote_request,
            "pre_vote": self._on_pre_vote,
            "pre_vote_ok": self._on_pre_vote_ok,
        }

    def outgoing(self) -> Mapping[str, MessageFilter]:
        """Flag vote requests that result from a leadership transfer."""
        return {"request_vote": self._mark_transfer}

    def _record_leader_contact(self, _peer: str, message: Message) -> Message:
        if message["term"] >= self.raft.engine.term:
            self._heard_at_s = self.raft.now
            self._first_grants.clear()
            self.raft.quorum.adaptive_timeout.record_contact(message["term"], self.raft.now)
        return message

    def _has_live_leader(self) -> bool:
        if self.raft.engine.is_leader:
            return True
        raft = self.raft
        extra_s = raft.quorum.adaptive_timeout.extra_s(raft.now)
        timeout_s = raft.config.election_timeout_s[0] + extra_s
        return self._heard_at_s is not None and raft.now - self._heard_at_s < timeout_s

    def _filter_vote_request(self, _peer: str, message: Message) -> Message | None:
        if message.get("transfer"):
            return message
        return None if self._has_live_leader() else message

    def _mark_transfer(self, _peer: str, message: Message) -> Message:
        if message["term"] == self._transfer_term:
            return {**message, "transfer": True}
        return message

    def may_campaign(self) -> bool:
        """Return True once a majority has granted a pre-vote. Until then, request pre-votes."""
        raft = self.raft
        if raft.engine.log.has_unsynced_vote:
            return False
        term = raft.engine.term + 1
        is_recovery = raft.quorum.recovery is not None
        if raft.engine.is_transfer_target and not is_recovery:
            self._transfer_term = term
            return True
        if raft.quorum.elects((), is_recovery=is_recovery):
            return True
        if self._round_term == term and raft.now < self._round_ends_s:
            if raft.quorum.elects(self._granted, is_recovery=is_recovery):
                self._round_term = 0
                self._granted.clear()
                return True
        else:
            self._round += 1
            self._round_term = term
            self._round_ends_s = raft.now + ROUND_S
            self._granted.clear()
            self._next_request_s = raft.now
        if raft.now >= self._next_request_s:
            self._next_request_s = raft.now + REQUEST_INTERVAL_S
            self._request_pre_votes(term)
        return False

    def _request_pre_votes(self, term: int) -> None:
        engine = self.raft.engine
        quorum = self.raft.quorum
        request = {
            "type": "pre_vote",
            "term": term,
            "round": self._round,
            "last_log_index": engine.last_index,
            "last_log_term": engine.last_term,
        }
        for peer in sorted(quorum.candidates - self._granted):
            self.raft.send(peer, quorum.vote_request(request))

    def _on_pre_vote(self, peer: str, message: Message) -> None:
        engine = self.raft.engine
        if message["term"] <= engine.term:
            # Send the current term, or the peer would keep asking for a past one.
            if not self._has_live_leader():
                self.raft.send(peer, {"type": "higher_term", "term": engine.term})
            return
        if engine.log.has_unsynced_vote:
            return
        candidate_log = (message["last_log_term"], message["last_log_index"])
        if self._has_live_leader() or candidate_log < (engine.last_term, engine.last_index):
            return
        is_requesting = self._round_term == engine.term + 1 and self.raft.now < self._round_ends_s
        if not (is_requesting and self.raft.name < peer):  # on a tie, the lower name proceeds
            self._yield_to(peer, message["term"])
        self.raft.send(
            peer, {"type": "pre_vote_ok", "term": message["term"], "round": message["round"]}
        )

    def _yield_to(self, peer: str, term: int) -> None:
        """Delay this node's election in favour of the peer's, which avoids a split vote.

        A peer gets one round to win. If its round trip is longer, it never does, and repeats its
        request for ever. Yielding to each repeat would keep all other nodes from campaigning.
        """
        engine, now = self.raft.engine, self.raft.now
        first = self._first_grants.get(peer)
        if first is None or first.term != term:
            first = self._first_grants[peer] = _Grant(term, now)
        if now - first.at_s < ROUND_S:
            engine.set_election_deadline(max(engine.election_deadline_s, now + YIELD_S))

    def _on_pre_vote_ok(self, peer: str, message: Message) -> None:
        if message["term"] == self._round_term and message["round"] == self._round:
            self._granted.add(peer)

    def link_closed(self, peer: str) -> None:
        """Start a pre-vote early: a closed link is the fastest sign that the leader died."""
        engine = self.raft.engine
        if engine.leader != peer or engine.is_leader:
            return
        self._heard_at_s = None
        soon = self.raft.now + self.raft.rng.uniform(0.0, BROKEN_LINK_JITTER_S)
        engine.set_election_deadline(min(engine.election_deadline_s, soon))
