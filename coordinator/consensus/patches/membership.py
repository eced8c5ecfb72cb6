"""The `membership-gate` patch: take the members from the log, and promote a learner.

A member list applies as soon as its entry is in the log, and stops applying if the entry is
truncated. The last committed list is a journal note. It is sent with snapshots, which replace the
entries that carried it.

A member never receives the entry that removes it: with the longest log and no right to campaign, it
could block elections. It is told after the commit, or by the rejection of its next hello. A removal
must leave a connected, admitted majority, or it could not be committed.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from coordinator.consensus.base.adapter import Entry, ResultCallback, logger
from coordinator.consensus.base.codec import Message
from coordinator.consensus.base.interface import ChangeRefused, NotLeader
from coordinator.consensus.base.membership import (
    MEMBERS_MAX,
    MEMBERSHIP_ENTRY,
    Membership,
    decode_entry,
    decode_membership,
)
from coordinator.consensus.patches.base import (
    MemberContext,
    MemberOptions,
    MessageFilter,
    MessageObserver,
    RaftPatch,
)
from coordinator.consensus.patches.peers_setting import (
    REMOVED,
    name_warnings,
    peers_error,
    peers_warnings,
    was_admitted,
)
from coordinator.consensus.storage.disk import JournalRefused


class _LoggedList(NamedTuple):
    """A member list, and the log entry that carries it."""

    entry_index: int
    term: int
    membership: Membership


class MembershipChanges(RaftPatch):
    """Changes one member at a time, and accepts each member only at its latest address.

    PySyncObj's own membership changes are disabled, because their guard has no effect.
    """

    name = "membership-gate"

    def __init__(self) -> None:
        self._uncommitted: list[_LoggedList] = []
        """The membership entries that may still be truncated."""
        self._goal_index = 0
        self._goal_ends_s = 0.0
        self._warnings: list[str] = []

    def prepare(self, options: MemberOptions) -> None:
        """Enable the address check. Raises JournalRefused if this node must not start."""
        options.settings["dynamicMembershipChange"] = False
        options.links.checks_addresses = True
        if error := peers_error(options.config.name, options.config.peers, options.log.notes):
            options.log.close()
            raise JournalRefused(f"{options.log.path}: {error}")

    def attach(self, raft: MemberContext) -> None:
        """Restore the members from the journal."""
        super().attach(raft)
        log = raft.engine.log
        warnings = peers_warnings(raft.name, raft.config.peers, log.notes)
        if "members" in log.notes:
            # Edited addresses are stored, in case a later version of the settings lacks a member.
            stored = decode_membership(log.notes["members"]).at(raft.config.peers)
            raft.quorum.set_members(stored, stored, raft.links, raft.now)
        if "members" in log.notes or was_admitted(log.notes):
            log.note("members", raft.quorum.committed.to_json())
        self._warn(warnings)
        self._track(log[:])

    def members_changed(self, _previous: Membership) -> None:
        """Warn if the settings do not list the committed members."""
        members = self.raft.quorum.committed.addresses
        self._warn(name_warnings(self.raft.config.peers, members))

    def _warn(self, warnings: list[str]) -> None:
        if warnings != self._warnings:
            self._warnings = warnings
            name, members = self.raft.name, ",".join(sorted(self.raft.quorum.committed.addresses))
            for warning in warnings:
                logger.warning("peers_outdated node=%s members=%s why=%r", name, members, warning)

    def incoming(self) -> Mapping[str, MessageFilter]:
        """Learn committed lists from peers."""
        return {"members": self._learn, "append_entries": self._learn}

    def delivered(self) -> Mapping[str, MessageObserver]:
        """Follow appended and truncated membership entries."""
        return {"append_entries": lambda _peer, message: self._track(message.get("entries", ()))}

    def outgoing(self) -> Mapping[str, MessageFilter]:
        """Send the committed list with each snapshot chunk."""
        return {"append_entries": self._add_members}

    def link_opened(self, peer: str) -> None:
        """Send the committed list, in case the peer missed a change."""
        committed = self.raft.quorum.committed
        if committed.version:
            self.raft.send(peer, {"type": "members", "members": committed.to_json()})

    def _add_members(self, _peer: str, message: Message) -> Message:
        committed = self.raft.quorum.committed
        if "serialized" in message and committed.version:
            return {**message, "members": committed.to_json()}
        return message

    def _learn(self, _peer: str, message: Message) -> Message:
        if "members" in message:
            self._update(decode_membership(message["members"]))
        return message

    def _track(self, entries: Iterable[Entry]) -> None:
        for command, index, term in entries:
            if command[0] == MEMBERSHIP_ENTRY:
                membership, _ = decode_entry(command)
                if membership is None:
                    continue
                if (entry := _LoggedList(index, term, membership)) not in self._uncommitted:
                    self._uncommitted.append(entry)
        if self._uncommitted:
            self._update()

    def _update(self, learned: Membership | None = None) -> None:
        raft, engine, quorum = self.raft, self.raft.engine, self.raft.quorum
        logged = [
            entry
            for entry in self._uncommitted
            if engine.entry_term(entry.entry_index) == entry.term
        ]
        # A leader appends a list only after the previous one is committed.
        self._uncommitted = [
            entry for entry in logged[-1:] if entry.entry_index > engine.commit_index
        ]
        known = [entry.membership for entry in logged if entry not in self._uncommitted]
        committed = _newest([quorum.committed, learned or quorum.committed, *known])
        latest = _newest([committed, *(entry.membership for entry in self._uncommitted)])
        before = quorum.committed
        if (committed, latest) == (before, quorum.latest):
            return
        if engine.is_leader and latest is learned and latest != quorum.latest:
            engine.step_down()  # another leader committed it
        raft.set_members(committed, latest)
        if committed == before:
            return
        logger.info(
            "members_changed node=%s voters=%s learner=%s",
            raft.name,
            ",".join(sorted(committed.voters)),
            committed.learner or "none",
        )
        for peer in sorted(raft.links):
            self.link_opened(peer)

    def after_step(self) -> None:
        """Notice commits, exit if this node was removed, and promote a learner."""
        raft, quorum = self.raft, self.raft.quorum
        if self._uncommitted:
            self._update()
        if raft.name not in quorum.committed.addresses and not raft.is_quarantined:
            raft.fail(REMOVED)
        elif quorum.latest.learner is not None and self._may_promote(quorum.latest.learner):
            self.append(quorum.latest.promoted(), b"", lambda _result, _error: None)

    def _may_promote(self, learner: str) -> bool:
        """Whether the learner, and a majority with it, trail by less than an election timeout."""
        raft, engine = self.raft, self.raft.engine
        if not raft.is_ready_leader or self._uncommitted:
            return False
        if raft.now >= self._goal_ends_s:
            self._goal_index = engine.last_index
            self._goal_ends_s = raft.now + raft.config.election_timeout_s[0] + raft.sync_wait_s
        current = {
            peer
            for peer in raft.available().intersection(raft.peers)
            if engine.match_index[raft.members[peer]] >= self._goal_index
        }
        return learner in current and (len(current) + 1) * 2 > len(raft.peers) + 1

    # Changes, on the leader. The plans raise NotLeader or ChangeRefused.

    def plan_add(self, name: str, address: str) -> Membership:
        """Return the list that adds `name` as a learner."""
        current = self._changeable()
        if name in current.addresses:
            raise ChangeRefused(f"{name} is already a member")
        if current.learner is not None:
            raise ChangeRefused(
                f"{current.learner} is still joining; start it and wait until it votes, or remove "
                "it"
            )
        if len(current.addresses) >= MEMBERS_MAX:
            raise ChangeRefused(f"a cluster has at most {MEMBERS_MAX} members")
        if missing := sorted(current.voters - self.raft.available()):
            raise ChangeRefused(
                "a new member must reach every voter, but these are down or catching up: "
                f"{', '.join(missing)}; start or remove them first"
            )
        return current.with_learner(name, address)

    def plan_remove(self, name: str) -> Membership:
        """Return the list without `name`."""
        current = self._changeable()
        if name not in current.addresses:
            raise ChangeRefused(f"{name} is not a member")
        changed = current.without(name)
        if not changed.voters:
            raise ChangeRefused(f"{name} is the only voter")
        missing = sorted(changed.voters - self.raft.available())
        if len(missing) * 2 >= len(changed.voters):
            raise ChangeRefused(
                f"without {name} there would be no quorum, because these are down or catching up: "
                f"{', '.join(missing)}; start or remove them first"
            )
        return changed

    def _changeable(self) -> Membership:
        raft = self.raft
        # Until an entry of this term is committed, an earlier leader's change may still win.
        if not raft.is_ready_leader:
            raise NotLeader(raft.leader)
        if not raft.engine.log.is_durable:
            raise ChangeRefused(
                "changing the members needs journals; set storage.dir on every node, and restart "
                "them one at a time"
            )
        if self._uncommitted:
            raise ChangeRefused("another membership change is being committed; retry")
        return raft.quorum.latest.at(raft.config.peers)

    def append(self, planned: Membership, payload: bytes, callback: ResultCallback) -> None:
        """Append a list that was just planned. `callback` receives the result of `payload`."""
        engine = self.raft.engine
        if planned.version != self._changeable().version + 1:
            raise ChangeRefused("the members changed in the meantime; retry")
        if self.raft.name not in planned.voters:
            raise ChangeRefused("the leader cannot remove itself; transfer leadership first")
        engine.append([planned.to_entry(payload)], [callback])
        self._track(engine.log[-1:])
        self._goal_ends_s = 0.0
        self.raft.has_unsent_entries = True


def _newest(lists: Iterable[Membership]) -> Membership:
    return max(lists, key=lambda membership: membership.version)
