"""Protects a cluster whose nodes all restarted from journals, which may be old copies.

No assignments are delivered for one lease, and requests are checked for signs of a later history.
Only what the current journals cannot explain is such a sign. An executor that was paused, or whose
stop hangs, also reports shards that have moved or ended, but under epochs that the journals issued.

In a namespace that a restore has made a standby, epochs from before that restore are no sign
either, because another cluster issued them. Signs count only for ten minutes after the hold, and
only under the cluster id that the node started with. A faulty client can thus cause one recovery
per restart of all nodes.

New entries reuse the numbers of lost revisions, so a cursor from before the loss can look valid. In
those ten minutes, a routing request that does not wait therefore gets the whole table if its cursor
is newer than the journal, unless its router has polled successfully since the hold began.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from math import inf
from typing import Final

from coordinator.core.model.shard import ShardState
from coordinator.core.model.types import ExecutorStatus
from coordinator.core.ownership.trackers.leases import LeaseTracker
from coordinator.core.state.claims import EPOCH_MARGIN, epoch_ceiling
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.heartbeat import Heartbeat

CHECK_S: Final = 600.0
"""How long after the hold a request can still start a recovery. Clients reconnect in seconds."""

IGNORED_HEARTBEATS: Final = 10
"""Heartbeats after which an assignment that has not started gets a new epoch."""


@dataclass(slots=True)
class _Unstarted:
    """The assignments from before the restart that an incarnation has not reported since."""

    epochs: dict[str, int]
    heartbeats: int = 0


class RestartGuard:
    """One node's doubt about its state. All times are its monotonic seconds."""

    def __init__(self, *, has_journal: bool) -> None:
        self.is_undecided = has_journal
        """Whether the node has yet to learn if its peers restarted too."""
        self.hold_ends: Mapping[str, float] = {}
        """By namespace, when every lease from before the restart has expired."""
        self._last_end = -inf
        self._cluster_id: str | None = None
        self.first_epoch = 0
        """The epoch counter at the restart. Lost entries issued the epochs from here on."""
        self._first_revision = 0
        self._began_at = inf
        self._evidence = ""
        self._standby_epochs: dict[str, int] = {}  # by namespace; they outlast the claim window
        self._unstarted: dict[tuple[str, str], _Unstarted] = {}
        self.ignored: dict[str, dict[str, int]] = {}
        """By namespace, the assignments that need new epochs. The leader takes them."""

    def trust(self) -> None:
        """Accept the state as current."""
        self.is_undecided, self.hold_ends, self._last_end = False, {}, -inf

    def begin(self, state: ClusterState, now: float) -> None:
        """Start the hold. The state must include an entry from after the restart."""
        self.is_undecided = False
        self.hold_ends = {
            name: LeaseTracker().lease_end(now, namespace.info.lease_bound_s)
            for name, namespace in state.namespaces.items()
        }
        self._last_end = max(self.hold_ends.values(), default=-inf)
        self._cluster_id, self.first_epoch = state.cluster_id, state.next_epoch
        self._first_revision = state.next_revision
        self._began_at = now

    def observe(self, state: ClusterState, now: float) -> None:
        """Remember which namespaces are standbys. Every node calls this, because any may lead.

        Their executors bring epochs that another cluster has issued, also after the claim window
        has closed. Those are below the standby's epoch, and its own later ones are not.
        """
        if self.is_checking(state, now):
            self._standby_epochs = {
                name: self._standby_epoch(namespace) for name, namespace in state.namespaces.items()
            }

    def _standby_epoch(self, namespace: NamespaceState) -> int:
        return namespace.info.standby_epoch or self._standby_epochs.get(namespace.info.name, 0)

    def holds(self, namespace: str, now: float) -> bool:
        """Whether this node must withhold the namespace's assignments."""
        return self.is_undecided or now < self.hold_ends.get(namespace, -inf)

    def holds_any(self, now: float) -> bool:
        """Whether `holds` is true for some namespace."""
        return self.is_undecided or now < self._last_end

    def is_checking(self, state: ClusterState, now: float) -> bool:
        """Whether requests count as evidence. A recovery changes the id, so there is only one."""
        return now < self._last_end + CHECK_S and state.cluster_id == self._cluster_id

    def evidence(self, state: ClusterState) -> str:
        """Why the state needs a recovery; empty if it does not."""
        return self._evidence if state.cluster_id == self._cluster_id else ""

    def is_ambiguous(
        self, state: ClusterState, revision: int, now: float, read_at: float = -inf
    ) -> bool:
        """Whether a revision that a client read at `read_at` may be that of a lost entry."""
        may_be_lost = revision >= self._first_revision and read_at < self._began_at
        return may_be_lost and self.is_checking(state, now)

    def check_cursor(self, namespace: NamespaceState, revision: int) -> None:
        """Check a client's revision against the state of a confirmed leader."""
        if revision > namespace.revision:
            self._evidence = f"a client has read revision {revision} of {namespace.info.name}"

    def check_heartbeat(self, namespace: NamespaceState, heartbeat: Heartbeat) -> bool:
        """Look for evidence, and return whether the heartbeat may be acknowledged."""
        name = (namespace.info.name, heartbeat.executor)
        is_held = self.holds(name[0], heartbeat.received_at)
        is_first = name not in self._unstarted
        if heartbeat.body.shards is None and not heartbeat.body.joining:
            return not (is_held and is_first)  # it could be running anything
        found = self._unknown_epoch(namespace, heartbeat) if is_first or is_held else ""
        if is_held and namespace.info.window is None:
            found = found or self._unknown_lease(namespace, heartbeat)
        self._track_unstarted(namespace, heartbeat, is_held=is_held)
        if found:
            self._evidence = f"executor {heartbeat.executor} of {name[0]} {found}"
        return not (is_held and found)

    def _unknown_epoch(self, namespace: NamespaceState, heartbeat: Heartbeat) -> str:
        """Describe a reported assignment that this state has never made."""
        has_window, highest = namespace.info.window is not None, epoch_ceiling(heartbeat.at_ms)
        if has_window:  # much higher epochs are claims from another cluster
            highest = min(highest, self.first_epoch + EPOCH_MARGIN)
        lowest = self._standby_epoch(namespace)
        owned, suspects = namespace.owned(heartbeat.executor), {}
        for key, epoch in heartbeat.reported_epochs().items():
            if not lowest <= epoch <= highest or owned.get(key) == epoch:
                continue
            # A node that caught up late has seen new entries reuse some of the lost epochs.
            shard = None if has_window else namespace.shards.get(key)
            is_newer = shard is not None and shard.executor is not None and epoch > shard.epoch
            if is_newer or epoch >= self.first_epoch:
                suspects[key] = epoch
        unknown = suspects and namespace.tenures.unknown_grants(heartbeat.executor, suspects)
        return f"reports epoch {unknown[min(unknown)]} of shard {min(unknown)!r}" if unknown else ""

    def _unknown_lease(self, namespace: NamespaceState, heartbeat: Heartbeat) -> str:
        """Describe a lease that the executor has, but that this state does not account for."""
        body = heartbeat.body
        if body.joining or (heartbeat.executor, body.incarnation) in namespace.closed:
            return ""
        info, record = namespace.info, namespace.executors.get(heartbeat.executor)
        if record is None or record.incarnation != body.incarnation:
            # One with earlier epochs is from a deleted namespace, or was closed long ago.
            epochs = heartbeat.reported_epochs().values()
            is_earlier = any(epoch < self.first_epoch for epoch in epochs)
            return "" if is_earlier else "has an unknown incarnation"
        # An executor that lost its lease may have missed that the policy shortened it.
        may_be_expired = info.policy_version > 1 and body.last_held and not body.shards
        if heartbeat.lease_s > info.lease_bound_s and not may_be_expired:
            return f"has a lease of {heartbeat.lease_s:g} s"
        return ""

    def _track_unstarted(
        self, namespace: NamespaceState, heartbeat: Heartbeat, *, is_held: bool
    ) -> None:
        """Find epochs that the executor may have released in lost entries, and so never starts.

        That is no evidence: its polls or an earlier stop may hang instead.
        """
        if heartbeat.executor not in namespace.executors:
            return
        name, owned = (namespace.info.name, heartbeat.executor), namespace.owned(heartbeat.executor)
        if name not in self._unstarted:
            old = {key: epoch for key, epoch in owned.items() if epoch < self.first_epoch}
            self._unstarted[name] = _Unstarted(old)
        unstarted, running = self._unstarted[name], heartbeat.body.shards or {}
        unstarted.epochs = {
            key: epoch
            for key, epoch in unstarted.epochs.items()
            if key not in running
            and owned.get(key) == epoch
            and namespace.shards[key].state is not ShardState.RELEASING
        }
        is_active = heartbeat.profile.status is ExecutorStatus.ACTIVE
        unstarted.heartbeats += is_active and not is_held and namespace.info.window is None
        if unstarted.epochs and unstarted.heartbeats >= IGNORED_HEARTBEATS:
            self.ignored.setdefault(name[0], {}).update(unstarted.epochs)
            unstarted.epochs = {}
