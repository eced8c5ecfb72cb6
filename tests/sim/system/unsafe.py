"""Unsafe replacements for functions of the product, with which `rules.py` disables safety rules.

The system simulation must then find a violation, which shows that the rule is needed. Each function
here takes the original, and returns a replacement with the same signature.
"""

from dataclasses import replace
from pathlib import Path
from typing import Any

from msgspec import structs

from coordinator.consensus import ConsensusNode
from coordinator.consensus.raft.confirmations import Confirmation, ConfirmationCallback
from coordinator.core.commands import JoinExecutor
from coordinator.core.model.shard import HANDOFF_STATES, Shard
from coordinator.core.model.types import Claim, Executor
from coordinator.core.state.transaction import Transaction
from coordinator.core.tracking.soft_state import SoftState
from shard_coordinator.executor.crashes.name_lock import MachineLock
from shard_coordinator.executor.shards.events import AssignmentSet
from shard_coordinator.executor.shards.reconciler import Reconciler


def supersede_without_waiting(original: Any) -> Any:
    """Let a new incarnation replace the previous one of its name at once."""

    def supersede(txn: Transaction, record: Executor, command: JoinExecutor) -> None:
        # Claim to have proof that the incarnation that may still run the shards is dead. That is
        # the recorded one, or the `predecessor` for which it was itself waiting.
        holder = record.predecessor or record.incarnation
        original(txn, record, replace(command, predecessor_dead=holder))

    return supersede


def lease_end_without_drift_margin(_original: Any) -> Any:
    """Let the leader count a lease as over exactly when its duration has passed."""
    return lambda _self, received_at, ttl_s: received_at + ttl_s


def third_of_a_lease_after_election(original: Any) -> Any:
    """Let a new leader wait only a third of a lease for each executor."""
    # Allow time for a heartbeat. Otherwise all executors would count as unresponsive, and the
    # resulting pause of failover would mask the missing rule.
    return lambda self, known, ttl_s, now: original(self, known, ttl_s / 3, now)


def confirm_without_quorum(_original: Any) -> Any:
    """Tell every caller that the node still leads, without waiting for its followers."""

    def confirm(
        self: ConsensusNode,
        callback: ConfirmationCallback,
        *,
        timeout_s: float = 2.0,
        patience_s: float = 0.0,
    ) -> Confirmation:
        confirmation = self._confirmations.request(callback, timeout_s, patience_s)
        term = int(self._raft.engine.term)
        self._loop.call_soon(self._confirmations._deliver, confirmation, term)
        return confirmation

    return confirm


def treat_overdue_stops_as_finished(original: Any) -> Any:
    """Reassign a shard as soon as its stop exceeds the release timeout, without a lease's wait."""

    def track(self: SoftState, namespace: Any, now: float) -> None:
        original(self, namespace, now)
        for handoff in self.handoffs.overdue:
            self.handoffs.overdue[handoff] = now - 1e6  # so long ago that any lease has run out

    return track


def renew_every_shard(original: Any) -> Any:
    """Empty the list in heartbeat responses of the shards whose lease is not extended."""
    return lambda *args: structs.replace(original(*args), not_renewed=())


def keep_renewing_while_closing(_original: Any) -> Any:
    """Keep renewing an incarnation's lease while the entry that ends it is being committed."""
    return lambda *_arguments: None


def accept_stale_assignments(_original: Any) -> Any:
    """Let an executor accept assignments from before its lease was renewed."""

    def arrived(self: Reconciler, assigned: AssignmentSet, _delta: object, now: float) -> Any:
        # `_floor` is the cursor that assignments must have reached. The original also compares them
        # with it, and this replacement does not.
        if self._floor is None:
            return []
        if self._assigned is not None and assigned.cursor.revision < self._assigned.cursor.revision:
            return []
        self._assigned = assigned
        return self._converge_all(now, is_new_set=True)

    return arrived


def accept_acks_of_any_epoch(_original: Any) -> Any:
    """Match an acknowledgement to a handoff by the shard's key alone."""

    def in_handoff(txn: Transaction, claim: Claim) -> Shard | None:
        shard = txn.shard(claim.key)
        return shard if shard is not None and shard.state in HANDOFF_STATES else None

    return in_handoff


def shorten_lease_at_once(_original: Any) -> Any:
    """Treat longer leases as over as soon as the policy shortens the lease."""

    def old_leases_end_at(namespace: Any, _soft: SoftState, now: float) -> float | None:
        info = namespace.info
        return None if info.lease_bound_s <= info.policy.lease_ttl_s else now

    return old_leases_end_at


def close_claim_window_at_once(original: Any) -> Any:
    """End any open claim window now."""

    def window_ends_at(namespace: Any, soft: SoftState, now: float) -> float | None:
        return None if original(namespace, soft, now) is None else now

    return window_ends_at


def read_without_lock(_original: Any) -> Any:
    """Read another executor's lock file as if its lock were free, which would prove its exit."""

    def probe(self: MachineLock, path: Path) -> str:
        with path.open("rb") as file:
            return self._read(file.fileno())

    return probe
