"""The Raft invariants of the consensus simulation, checked after every step of any node.

Nodes and clients report to one `ConsensusChecker`, which raises `Violation`. It uses only what a
client or a comparison of nodes can observe, so it is independent of the consensus implementation. A
command is identified by its number, and a `node_id` such as "n1.2" names one process of a node.

A leader is *ready* once it can commit. A *confirmation* is its check with a majority that it still
leads, before it serves a read. When a majority of nodes lose their state, committed entries may be
lost. The next leader must then commit a *recovery* entry to report that.
"""

from typing import Any

from coordinator.consensus.base.membership import Membership, decode_entry


class Violation(AssertionError):  # noqa: N818 - what a checker raises
    """An invariant was violated. The message says which one and where."""


class ConsensusChecker:
    """A record of all leaders, applied entries and client responses."""

    def __init__(self) -> None:
        self.leaders: dict[int, str] = {}
        """The process that led each term."""
        self.ready_s: dict[int, float] = {}
        """By term, when its leader became able to commit."""
        self.entries: dict[int, Any] = {1: None}
        """The applied entries by log index, as (payload, index, term). Every log begins with a
        placeholder at index 1."""
        self.hashes: dict[int, bytes] = {}
        """The state hash at each applied index."""
        self.acknowledged: dict[int, int] = {}
        """The log index of each acknowledged command."""
        self.refused: set[int] = set()
        """The commands whose clients were told that they will never be applied."""
        self.highest_acknowledged = 0
        """The highest log index of an acknowledged command."""
        self.confirmations: int = 0
        """How many leadership confirmations were checked."""
        self.members = Membership(0, {})
        """The newest applied member list; at first an empty one of version 0."""
        self.recoveries: set[int] = set()
        """Indexes of the recovery entries, with which a new leader reports a possible loss."""
        self.lost_from: int | None = None
        """The first index of the latest loss of committed entries."""
        self._last_lost: tuple[Any, bytes | None] | None = None
        """The last entry of that loss, with the state hash after it."""
        self._earlier_lost_from: int | None = None

    def record_majority_loss(self, index: int, term: int) -> None:
        """Forget what no surviving node knows: entries above `index` and terms above `term`."""
        if (last := max(self.entries)) > index:
            self._last_lost = (self.entries[last], self.hashes.get(last))
            self._earlier_lost_from, self.lost_from = self.lost_from, index + 1
        self.entries = {i: entry for i, entry in self.entries.items() if i <= index}
        self.hashes = {i: digest for i, digest in self.hashes.items() if i <= index}
        self.recoveries = {i for i in self.recoveries if i <= index}
        self.acknowledged = {command: i for command, i in self.acknowledged.items() if i <= index}
        self.highest_acknowledged = min(self.highest_acknowledged, index)
        self.leaders = {t: node_id for t, node_id in self.leaders.items() if t <= term}
        self.ready_s = {t: at for t, at in self.ready_s.items() if t <= term}

    def check_leader(self, node_id: str, term: int) -> None:
        """Check that only one process ever leads a term."""
        previous = self.leaders.setdefault(term, node_id)
        if previous != node_id:
            raise Violation(f"two leaders in term {term}: {previous} and {node_id}")

    def record_ready_leader(self, term: int, now_s: float) -> None:
        """Record the time at which a term's leader became able to commit."""
        self.ready_s.setdefault(term, now_s)

    def record_applied(self, node_id: str, index: int, entry: Any) -> None:
        """Record an applied entry. Check that no other was applied at its index.

        If the entry is a member list, also check that it changes at most one voter.
        """
        previous = self.entries.setdefault(index, entry)
        if previous != entry:
            raise Violation(
                f"{node_id} replaces the committed entry {index}: {previous!r:.60} by {entry!r:.60}"
            )
        payload, _index, _term = entry
        members, _ = decode_entry(payload)
        if members is not None and members.version > self.members.version:
            if len(members.voters ^ self.members.voters) > 1:
                raise Violation(f"entry {index} changes more than one voter")
            self.members = members

    def check_loss_reported(self, node_id: str) -> None:
        """Check that a loss of committed entries was reported before any request is served."""
        if self.lost_from is not None and max(self.recoveries, default=0) < self.lost_from:
            raise Violation(
                f"{node_id} serves without reporting the loss of entry {self.lost_from}"
            )

    def check_state_hash(self, node_id: str, index: int, digest: bytes) -> None:
        """Check that nodes at the same applied index have the same state."""
        if self.hashes.setdefault(index, digest) != digest:
            raise Violation(f"{node_id} holds another state than others at index {index}")
        if (self.entries.get(index), digest) == self._last_lost:
            # Nothing was lost after all: a snapshot was still on its way to this node.
            self.lost_from, self._last_lost = self._earlier_lost_from, None

    def record_acknowledged(self, command: int, index: int) -> None:
        """Record a response that a command was applied at this index."""
        self.acknowledged[command] = index
        self.highest_acknowledged = max(self.highest_acknowledged, index)

    def record_refused(self, command: int) -> None:
        """Record a response that a command will never be applied."""
        self.refused.add(command)

    def check_confirmation(
        self, node_id: str, term: int, *, requested_s: float, acknowledged_index: int, applied: int
    ) -> None:
        """Check a node that confirmed its leadership of `term`, for a read sent at `requested_s`.

        No leader of a later term may have been ready by then. The node's `applied` index must have
        reached `acknowledged_index`, the highest log index that had been acknowledged by then.
        """
        later = [t for t, at in self.ready_s.items() if t > term and at < requested_s]
        if later:
            raise Violation(f"{node_id} confirmed term {term} when term {min(later)} was leading")
        if applied < acknowledged_index:
            raise Violation(
                f"{node_id} confirmed at {applied}, but {acknowledged_index} was acknowledged"
            )
        self.confirmations += 1

    def check_final_commands(self, node_id: str, commands: set[int]) -> None:
        """Check that the final state has every acknowledged command and no rejected one."""
        missing = sorted(set(self.acknowledged) - commands)
        if missing:
            raise Violation(
                f"{node_id} lost {len(missing)} acknowledged commands, first {missing[0]}"
            )
        present = sorted(self.refused & commands)
        if present:
            raise Violation(f"{node_id} applied the refused command {present[0]}")
