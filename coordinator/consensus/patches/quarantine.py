"""The `quarantine` patch: keep a node that lost its state from contradicting its past votes.

A node that starts empty may have voted or acknowledged entries before. It generates a nonce that
identifies its new state, and is admitted in one of four ways.

Rejoin: every other member has replied to the nonce with its term, and this node has applied an
entry from a leader whose term is at least the highest of those.

Bootstrap: all members (a majority with `--bootstrap`) are fresh and know each other's nonces. A
node is fresh while its term is zero. Any vote leaves a higher term on the candidate, even if the
voter later loses its state.

Adoption: after `force_new_cluster`, the survivor tells empty members not to wait for the others.
They vote only for the survivor until they have caught up. The survivor adopts one nonce per member
and persists it before replying, because an earlier instance may have been admitted and voted.

Recovery: too few members are admitted to elect a leader. Quarantined members then vote and campaign
too, but the winner needs every vote. Its first entry tells the state machine about the loss.

A node with an intact journal resumes where it stopped, admitted or not.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

import orjson

from coordinator.consensus.base.adapter import LEADER, REGULAR, logger
from coordinator.consensus.base.codec import Message
from coordinator.consensus.base.membership import Membership, decode_membership
from coordinator.consensus.patches.base import (
    MemberContext,
    MemberOptions,
    MessageFilter,
    RaftPatch,
)

REQUEST_INTERVAL_S: Final = 0.1
"""Interval of `rejoin` requests. A restart costs at most this plus one round trip."""
LOG_INTERVAL_S: Final = 5.0
"""How often a quarantined node logs what it is waiting for."""
BOOTSTRAP_JITTER_S: Final = (0.02, 0.15)
"""Range of the random delay before a new cluster's first election. The founding members are
admitted almost simultaneously, and would otherwise all campaign together."""
REJOIN_AGE_MAX_S: Final = 0.5
"""How long a peer counts as quarantined after its last `rejoin`: five request intervals."""
UNREACHABLE_AFTER_S: Final = 3.0
"""How long `--bootstrap` waits for the missing members after the last link opened or closed. This
allows for a slow DNS lookup and several connection attempts."""


@dataclass(frozen=True, slots=True)
class _RejoinReply:
    """A peer's term and admission status, as reported to a quarantined node."""

    term: int
    fresh: bool
    admitted: bool
    views: Mapping[str, str]
    nonce: str
    lists: tuple[Membership, ...]
    """The committed and the latest member list of an admitted, upgraded peer."""


class Quarantine(RaftPatch):
    """Keeps an empty node from voting, campaigning or acknowledging until that is safe."""

    name = "quarantine"

    def __init__(self) -> None:
        self._nonce = ""
        self._allows_majority_bootstrap = False
        self._is_sole_survivor = False
        """This node survived a forced recovery, and no other member has been admitted yet."""
        self._adopted: dict[str, str] = {}
        """The nonce of each member that this node adopted."""
        self._adopter: str | None = None
        self._nonces: dict[str, str] = {}
        self._replies: dict[str, _RejoinReply] = {}
        self._may_follow = False
        """This node's term is at least that of every vote that it may have forgotten."""
        self._recovery_request: tuple[str, int] | None = None
        """Candidate and term of the last recovery election that asked for this node's vote."""
        self._founders: dict[str, str] | None = None
        self._outdated_by: set[str] = set()
        self._last_rejoin_at: dict[str, float] = {}
        self._next_request_s = 0.0
        self._next_log_s: float | None = None
        self._leader_commit: tuple[str, int, int] | None = None

    def prepare(self, options: MemberOptions) -> None:
        """Ask to be called when this node becomes the leader."""
        options.settings["onStateChanged"] = self._on_role_changed

    def attach(self, raft: MemberContext) -> None:
        """Restore the admission state from the journal, or start in quarantine."""
        super().attach(raft)
        # The nonce identifies the stored state, not the process, so it survives a restart.
        notes = raft.engine.log.notes
        self._nonce = notes.get("nonce") or f"{raft.rng.getrandbits(64):016x}"
        self._nonces[raft.name] = self._nonce
        if "founders" in notes:
            self._founders = orjson.loads(notes["founders"])
        self._allows_majority_bootstrap = raft.config.bootstrap
        self._is_sole_survivor = notes.get("sole") == "1"
        self._adopted = orjson.loads(notes.get("adopted", "{}"))
        if notes.get("admitted") == self._nonce:
            self._nonces.update(orjson.loads(notes.get("nonces", "{}")))
            return
        raft.engine.log.note("nonce", self._nonce)
        raft.is_quarantined = True
        if not raft.peers and "members" not in notes:
            self._admit_as_founder()

    def incoming(self) -> Mapping[str, MessageFilter]:
        """While quarantined, drop vote requests. Drop appends until every peer has replied."""
        return {
            "append_entries": self._filter_append,
            "request_vote": self._filter_vote_request,
            "pre_vote": self._filter_vote_request,
            "timeout_now": self._drop_if_quarantined,
            "higher_term": self._filter_higher_term,
            "probe": self._drop_if_quarantined,
            "rejoin": self._on_rejoin,
            "rejoin_ack": self._on_rejoin_ack,
            "proceed": self._on_proceed,
            "admitted": self._on_admitted,
            "outdated": self._on_outdated,
        }

    def may_campaign(self) -> bool:
        """Choose the kind of election. A quarantined node may only start a recovery election."""
        raft = self.raft
        raft.quorum.recovery = self._plan_recovery()
        return not raft.is_quarantined or raft.quorum.recovery is not None

    def members_changed(self, previous: Membership) -> None:
        """Forget the nonces that may change, or have changed, without this node being asked."""
        raft, quorum = self.raft, self.raft.quorum
        kept = {raft.name}
        if raft.name in previous.voters:
            kept.update(quorum.committed.addresses, quorum.latest.addresses)
        self._nonces = {name: nonce for name, nonce in self._nonces.items() if name in kept}
        raft.engine.log.note("nonces", orjson.dumps(self._nonces).decode())

    def members_moved(self, moved: Iterable[str]) -> None:
        """Discard replies from replaced processes, whose successors may have a higher term."""
        if self.raft.is_quarantined:
            for member in moved:
                self._replies.pop(member, None)
                self._may_follow = False

    def peer_is_quarantined(self, peer: str) -> bool:
        """Return whether `peer` recently sent `rejoin`."""
        rejoin_at_s = self._last_rejoin_at.get(peer)
        return rejoin_at_s is not None and self.raft.now - rejoin_at_s < REJOIN_AGE_MAX_S

    # Message filters.

    def _drop_if_quarantined(self, _peer: str, message: Message) -> Message | None:
        return None if self.raft.is_quarantined else message

    def _filter_vote_request(self, peer: str, message: Message) -> Message | None:
        if "recovery" in message:
            return self._filter_recovery_request(peer, message)
        return message if peer == self._adopter else self._drop_if_quarantined(peer, message)

    def _filter_higher_term(self, _peer: str, message: Message) -> Message | None:
        # A founder must stay fresh until it receives the list of founders.
        is_waiting = self.raft.is_quarantined and not self._may_follow and self._is_fresh()
        return None if is_waiting else message

    def _filter_append(self, peer: str, message: Message) -> Message | None:
        if not self.raft.is_quarantined:
            return message
        if (peer, message["term"]) == self._recovery_request:
            self._may_follow = True  # the peer won, so every member has reached this term
        if not self._may_follow:
            return None  # an acknowledgement might contradict a forgotten vote
        if "prevLogIdx" in message:
            self._leader_commit = (peer, message["term"], message["commit_index"])
        return message

    # Recovery.

    def _plan_recovery(self) -> dict[str, str] | None:
        """Return the quarantined members' nonces if a recovery election is needed and allowed."""
        raft, quorum = self.raft, self.raft.quorum
        peers = quorum.candidates - {raft.name}
        if raft.recovery_payload is None or self._is_fresh():
            return None
        if not all(peer in raft.links for peer in peers):
            return None
        able = raft.available()
        if self._is_sole_survivor:
            able.update(p for p, nonce in self._adopted.items() if self._nonces.get(p) == nonce)
        lost = sorted(quorum.candidates - able)
        if quorum.is_majority(able):
            return None
        # Missing journals may only be unmounted, so discarding their writes needs an operator.
        if quorum.is_majority(lost) and (raft.engine.log.is_durable or quorum.latest.version):
            return None
        return {name: self._nonces.get(name, "") for name in lost}

    def _filter_recovery_request(self, peer: str, message: Message) -> Message | None:
        # Knowing each new nonce proves that no message of the lost processes can still arrive.
        lost = message["recovery"]
        if any(self._nonces.get(name) != nonce for name, nonce in lost.items()):
            return None
        if self.raft.is_quarantined and self.raft.name not in lost:
            return None
        if message["type"] == "request_vote" and message["term"] >= self.raft.engine.term:
            # The vote compares only logs, so the winner may lack what this snapshot covers.
            self.raft.snapshots.discard_incoming()
            if message["term"] > self.raft.engine.term:
                self._recovery_request = (peer, message["term"])
        return message

    def _on_role_changed(self, _previous: int, role: int) -> None:
        raft, engine = self.raft, self.raft.engine
        if role != LEADER or raft.quorum.recovery_term != engine.term or not raft.recovery_payload:
            return
        raft.snapshots.discard_incoming()
        # This precedes the leader's no-op, so every log with an entry of this term contains it.
        command = bytes([REGULAR]) + raft.recovery_payload()
        engine.log.add(command, engine.last_index + 1, engine.term)
        self._may_follow = True
        logger.warning(
            "cluster_recovered node=%s term=%d: too many members lost their state, so the cluster "
            "continues from this node's log, which may lack the latest writes",
            raft.name,
            engine.term,
        )

    # Rejoin.

    def before_step(self) -> None:
        """Send `rejoin` to every peer periodically, and log what is still missing."""
        raft = self.raft
        if not raft.is_quarantined or raft.now < self._next_request_s:
            return
        self._next_request_s = raft.now + REQUEST_INTERVAL_S
        for peer in sorted(raft.links):
            raft.send(peer, {"type": "rejoin", "nonce": self._nonce, "views": self._nonces})
        self._log_waiting()

    def after_step(self) -> None:
        """Leave quarantine after applying a committed entry of the leader's own term."""
        raft = self.raft
        if raft.is_quarantined and raft.is_ready_leader:
            self._admit("recovered")
        if not raft.is_quarantined or self._leader_commit is None:
            return
        peer, term, commit = self._leader_commit
        engine = raft.engine
        if (
            term == engine.term
            and engine.leader == peer
            and raft.name in raft.quorum.committed.addresses
            and engine.entry_term(commit) == term
            and engine.applied_index >= commit
        ):
            # This node may have voted in this term before it lost its state. Recording a vote for
            # the leader prevents a second one.
            engine.record_vote(peer)
            self._admit("caught up")

    def _on_rejoin(self, peer: str, message: Message) -> None:
        raft = self.raft
        nonce = message["nonce"]
        self._record_nonce(peer, nonce)
        self._last_rejoin_at[peer] = raft.now
        if self._founders is not None and self._founders.get(peer) == nonce:
            raft.send(peer, {"type": "proceed", "nonces": self._founders})
        reply: Message = {
            "type": "rejoin_ack",
            "nonce": nonce,
            "own": self._nonce,
            "term": raft.engine.term,
            "fresh": self._is_fresh() and not self._reaches_state(),
            "admitted": not raft.is_quarantined,
            "views": self._nonces,
        }
        if not raft.is_quarantined:
            reply["members"] = raft.quorum.committed.to_json()
            reply["latest"] = raft.quorum.latest.to_json()
        raft.send(peer, reply | {"adopts": True} if self._try_adopt(peer, nonce) else reply)

    def _try_adopt(self, peer: str, nonce: str) -> bool:
        if not self._is_sole_survivor:
            return False
        if peer not in self._adopted:
            self._adopted[peer] = nonce
            self.raft.engine.log.note("adopted", orjson.dumps(self._adopted).decode())
        return self._adopted[peer] == nonce

    def _on_rejoin_ack(self, peer: str, message: Message) -> None:
        raft = self.raft
        self._record_nonce(peer, message["own"])
        if message["nonce"] != self._nonce or not raft.is_quarantined:
            return
        reply = _RejoinReply(
            message["term"],
            message["fresh"],
            message["admitted"],
            dict(message["views"]),
            message["own"],
            tuple(
                decode_membership(message[key]) for key in ("members", "latest") if key in message
            ),
        )
        self._replies[peer] = reply
        if message.get("adopts") and self._adopter is None:
            self._adopter = peer
            raft.snapshots.discard_incoming()  # it is from the former cluster
        if reply.lists and not raft.quorum.latest.version:
            self._take_members(peer, reply.lists[0], reply.lists[-1])
        if not self._may_follow and (peer == self._adopter or self._has_enough_replies()):
            self._adopt_term()
        if reply.fresh and self._is_fresh():
            self._try_bootstrap()

    def _take_members(self, peer: str, committed: Membership, latest: Membership) -> None:
        """Replace the list from the settings, which may be behind or ahead, with the cluster's."""
        names = committed.addresses.keys()
        if names == self.raft.quorum.committed.addresses.keys():
            return
        is_undisputed = self._adopter is None and all(
            reply.lists[0].addresses.keys() == names
            for reply in self._replies.values()
            if reply.lists
        )
        if latest.version or (self.raft.name in names and (is_undisputed or peer == self._adopter)):
            self.raft.set_members(committed, committed)

    def _possible_lists(self) -> list[Membership]:
        """Return the newest committed member list, and each known list that may follow it."""
        quorum = self.raft.quorum
        reported = [reply.lists for reply in self._replies.values() if reply.lists]
        known = [(quorum.committed, quorum.latest), *reported]
        version = max(lists[0].version for lists in known)
        return [members for lists in known if lists[0].version == version for members in lists]

    def _unanswered(self) -> set[str]:
        asked = {name for members in self._possible_lists() for name in members.candidates}
        return asked - self._replies.keys() - {self.raft.name}

    def _has_enough_replies(self) -> bool:
        """Whether the replies include the term of every election that may count a lost vote."""
        lists = self._possible_lists()
        if self._unanswered() or self._contradicting_list() is not None:
            return False
        replies = {
            peer: reply
            for peer, reply in self._replies.items()
            if any(peer in members.candidates for members in lists)
        }
        lost = {peer: reply.nonce for peer, reply in replies.items() if not reply.admitted}
        # A member that knew the new nonces replied after its last vote for a lost process.
        informed = {
            peer
            for peer, reply in replies.items()
            if reply.admitted and lost.items() <= reply.views.items()
        }
        return all(len(members.voters & informed) * 2 >= len(members.voters) for members in lists)

    def _contradicting_list(self) -> Membership | None:
        """Return a peer's list if it differs from this node's, and neither was ever changed."""
        lists, listed = self._possible_lists(), self.raft.quorum.committed.addresses.keys()
        if any(members.version for members in lists):
            return None
        return next((members for members in lists if members.addresses.keys() != listed), None)

    def _adopt_term(self) -> None:
        self._may_follow = True
        highest = max(reply.term for reply in self._replies.values())
        if highest > self.raft.engine.term:
            self.raft.engine.enter_term(highest, None)
        logger.info("rejoin_answered node=%s term=%d", self.raft.name, highest)

    # Bootstrap.

    def _is_fresh(self) -> bool:
        engine = self.raft.engine
        return engine.term == 0 and engine.last_index == 1 and not self.raft.quorum.latest.version

    def _reaches_state(self) -> bool:
        """Whether a connected peer has reported that it took part in an election."""
        return any(reply.term and peer in self.raft.links for peer, reply in self._replies.items())

    def _try_bootstrap(self) -> None:
        """Bootstrap the cluster if enough members are fresh and know each other's nonces."""
        raft = self.raft
        if any(not reply.fresh for reply in self._replies.values()):
            return
        group = sorted([raft.name, *self._replies.keys() & raft.peers])
        missing = set(raft.peers).difference(group)
        if missing and not (
            self._allows_majority_bootstrap
            and raft.quorum.is_majority(group)
            and missing.isdisjoint(raft.links)
            and raft.now - raft.links_changed_s >= UNREACHABLE_AFTER_S
        ):
            return
        nonces = {name: self._nonces.get(name, "") for name in group}
        # Every sender must have known exactly these nonces when it replied. That proves that each
        # reply was sent after any vote that a member has forgotten.
        agree = all(
            {name: reply.views.get(name) for name in group} == nonces
            for reply in self._replies.values()
        )
        if not agree:
            return
        self._record_founders(nonces)
        for peer in raft.peers:
            raft.send(peer, {"type": "proceed", "nonces": nonces})
        self._admit_as_founder()

    def _on_proceed(self, _peer: str, message: Message) -> None:
        nonces = message["nonces"]
        if not self.raft.is_quarantined or not self._is_fresh():
            return
        if nonces.get(self.raft.name) == self._nonce:
            self._record_founders(dict(nonces))
            self._admit_as_founder()

    def _record_founders(self, nonces: dict[str, str]) -> None:
        self._founders = nonces
        self.raft.engine.log.note("founders", orjson.dumps(nonces).decode())
        for name, nonce in nonces.items():
            self._record_nonce(name, nonce)

    # Detection of outdated journals.

    def _record_nonce(self, peer: str, nonce: str) -> None:
        if self._nonces.get(peer) == nonce:
            return
        self._nonces[peer] = nonce
        if self.raft.engine.is_leader and peer in self.raft.peers:
            # The peer lost the entries that it had acknowledged.
            self.raft.engine.match_index[self.raft.members[peer]] = 0
        self.raft.engine.log.note("nonces", orjson.dumps(self._nonces).decode())

    def link_opened(self, peer: str) -> None:
        """Announce this node's nonce on a new link."""
        if not self.raft.is_quarantined:
            self.raft.send(peer, {"type": "admitted", "nonce": self._nonce})
        else:
            self._next_request_s = 0.0

    def link_closed(self, peer: str) -> None:
        """Stop ignoring the peer, because it may reconnect with different state."""
        self.raft.distrusted.discard(peer)

    def _on_admitted(self, peer: str, message: Message) -> None:
        self._last_rejoin_at.pop(peer, None)
        nonce = message.get("nonce")
        if self._is_sole_survivor and nonce == self._nonces.get(peer):
            self._is_sole_survivor = False  # a second member now holds the state
            self.raft.engine.log.note("sole", "")
        if nonce is None or self._nonces.get(peer) == nonce:
            return
        are_voters = {self.raft.name, peer} <= self.raft.quorum.voters
        if self.raft.is_quarantined or not are_voters or peer not in self._nonces:
            self._record_nonce(peer, nonce)
            return
        # Every admitted voter sees a new nonce before its admission, so an unexpected nonce is an
        # older one: the journal was restored, or reused after the node ran without it.
        logger.error("memory_outdated node=%s peer=%s", self.raft.name, peer)
        self.raft.send(peer, {"type": "outdated"})
        self.raft.distrusted.add(peer)

    def _on_outdated(self, peer: str, _message: Message) -> None:
        # Require a majority, because a single peer may itself be the outdated one.
        self._outdated_by.add(peer)
        log = self.raft.engine.log
        if log.is_durable and self.raft.quorum.is_majority(self._outdated_by):
            self.raft.fail(
                f"{log.path} is outdated: this node has since run with other state; move the "
                "directory aside and restart, and the node will catch up from the other members"
            )

    def _admit_as_founder(self) -> None:
        # A new cluster has no leader to wait for, so skip the election timeout.
        soon_s = self.raft.now + self.raft.rng.uniform(*BOOTSTRAP_JITTER_S)
        self.raft.engine.set_election_deadline(soon_s)
        self._admit("founded")

    def _admit(self, how: str) -> None:
        self.raft.is_quarantined = False
        self.raft.engine.log.note("admitted", self._nonce)
        self.raft.engine.log.note("members", self.raft.quorum.committed.to_json())
        for peer in sorted(self.raft.links):
            self.raft.send(peer, {"type": "admitted", "nonce": self._nonce})
        logger.info("quarantine_left node=%s how=%r", self.raft.name, how)

    def _log_waiting(self) -> None:
        raft = self.raft
        if self._next_log_s is None:  # stay quiet during a normal startup
            self._next_log_s = raft.now + LOG_INTERVAL_S
        if raft.now < self._next_log_s:
            return
        self._next_log_s = raft.now + LOG_INTERVAL_S
        other = self._contradicting_list()
        if other is not None and raft.name in other.addresses:
            raft.fail(
                f"the other nodes disagree on the members: {', '.join(sorted(other.addresses))} "
                f"or {', '.join(sorted(raft.quorum.committed.addresses))}; compare their "
                "`shardctl cluster status`, and stop those that belong to another cluster"
            )
            return
        unreachable = [peer for peer in raft.peers if peer not in raft.links]
        if all(reply.fresh for reply in self._replies.values()) and self._is_fresh():
            logger.warning(
                "bootstrap_waiting node=%s unreachable=%s: start all members, or start a majority "
                "and pass --bootstrap to one of them; to join an existing cluster, run "
                "`shardctl cluster add-member`",
                raft.name,
                ",".join(unreachable) or "none",
            )
            return
        missing = sorted(self._unanswered())
        logger.warning(
            "rejoin_waiting node=%s unanswered=%s leader=%s quarantined=%s",
            raft.name,
            ",".join(missing) or "none",
            raft.engine.leader,
            ",".join(filter(self.peer_is_quarantined, raft.peers)) or "none",
        )
