"""The ownership safety rules that a simulation can disable by name, to show that each is needed.

Disabling a rule temporarily replaces one attribute of the product, so production code needs no
switch. Each private function here takes the original attribute and returns its unsafe replacement.

A new incarnation *supersedes* the previous one of the same name. A stop is *overdue* once it has
exceeded the release timeout. The *claim window* is the time in which a cluster that lost its state
collects executors' claims. *Siblings* are executors on one host that watch each other's lock files.

Each entry of `RULES` gives the rule in words, the module or class and the attribute that implement
it, and the function that builds the replacement.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from coordinator.consensus import ConsensusNode
from coordinator.consensus.raft.confirmations import Confirmation, ConfirmationCallback
from coordinator.core.commands import JoinExecutor
from coordinator.core.controller import claim_window, deadlines, membership
from coordinator.core.model.shard import HANDOFF_STATES, Shard
from coordinator.core.model.types import Claim, Executor
from coordinator.core.rules import executors, handoffs
from coordinator.core.state.transaction import Transaction
from coordinator.core.tracking.leases import LeaseTracker
from coordinator.core.tracking.restart import RestartGuard
from coordinator.core.tracking.soft_state import SoftState
from coordinator.leader import service
from shard_coordinator import lease
from shard_coordinator.executor.events import AssignmentSet
from shard_coordinator.executor.name_lock import MachineLock, NameLock
from shard_coordinator.executor.reconciler import Reconciler


@dataclass(frozen=True, slots=True)
class Rule:
    """A rule's purpose and how to disable it."""

    why: str
    owner: Any
    """The module or class whose attribute `name` is replaced."""
    name: str
    without: Callable[[Any], Any]
    """Maps the original attribute to its replacement."""


def _supersede_without_waiting(original: Any) -> Any:
    def supersede(draft: Transaction, record: Executor, command: JoinExecutor) -> None:
        # Claim to have proof that the previous incarnation is dead.
        holder = record.predecessor or record.incarnation
        original(draft, record, replace(command, predecessor_dead=holder))

    return supersede


def _lease_end_without_drift_margin(_: Any) -> Any:
    return lambda _self, received_at, ttl_s: received_at + ttl_s


def _third_of_a_lease_after_election(original: Any) -> Any:
    # Allow time for a heartbeat. Otherwise all executors would count as unresponsive, and the
    # mass-failure guard would mask the missing rule.
    return lambda self, known, ttl_s, now: original(self, known, ttl_s / 3, now)


def _confirm_without_quorum(_: Any) -> Any:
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


def _treat_overdue_stops_as_finished(original: Any) -> Any:
    def track(self: SoftState, namespace: Any, now: float) -> None:
        original(self, namespace, now)
        for handoff in self.handoffs.overdue:
            self.handoffs.overdue[handoff] = now - 1e6  # so long ago that any lease has run out

    return track


def _renew_every_shard(original: Any) -> Any:
    # `not_renewed` lists the shards whose lease a heartbeat response does not extend.
    return lambda *args: original(*args)._replace(not_renewed=())


def _keep_renewing_while_closing(_: Any) -> Any:
    # The original marks the incarnation as closing, which stops its renewals. This does nothing.
    return lambda _self, _executor, _incarnation, by=None: by


def _accept_stale_assignments(_: Any) -> Any:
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


def _accept_acks_of_any_epoch(_: Any) -> Any:
    def in_handoff(draft: Transaction, claim: Claim) -> Shard | None:
        shard = draft.shard(claim.key)
        return shard if shard is not None and shard.state in HANDOFF_STATES else None

    return in_handoff


def _shorten_lease_at_once(_: Any) -> Any:
    def old_leases_end_at(namespace: Any, _soft: SoftState, now: float) -> float | None:
        info = namespace.info
        return None if info.lease_bound_s <= info.policy.lease_ttl_s else now

    return old_leases_end_at


def _close_claim_window_at_once(original: Any) -> Any:
    def window_ends_at(namespace: Any, soft: SoftState, now: float) -> float | None:
        return None if original(namespace, soft, now) is None else now

    return window_ends_at


def _read_without_lock(_: Any) -> Any:
    def probe(self: MachineLock, path: Path) -> str:
        with path.open("rb") as file:
            return self._read(file.fileno())

    return probe


RULES: Final[Mapping[str, Rule]] = {
    "supersession-wait": Rule(
        "a new process of an executor waits until the previous one can no longer act",
        executors,
        "_supersede",
        _supersede_without_waiting,
    ),
    "sibling-lock": Rule(
        "an executor reports the exit of another on its host only if it can take that one's lock",
        MachineLock,
        "_probe",
        _read_without_lock,
    ),
    "lock-identity": Rule(
        "an unlocked copy of a lock file does not prove that its process has exited",
        MachineLock,
        "_checksum",
        lambda _: NameLock._checksum,
    ),
    "lease-stretch": Rule(
        "the leader waits longer than the lease, in case the executor's clock is slow",
        LeaseTracker,
        "lease_end",
        _lease_end_without_drift_margin,
    ),
    "lease-margin": Rule(
        "an executor ends its lease early, in case the leader's clock is fast",
        lease,
        "CLOCK_ERROR",
        lambda _: 0.0,
    ),
    "new-leader-lease": Rule(
        "a new leader grants everyone a full lease before it takes anything away",
        LeaseTracker,
        "begin_term",
        _third_of_a_lease_after_election,
    ),
    "quorum-confirmed": Rule(
        "a heartbeat is answered only after a quorum confirmed the leader",
        ConsensusNode,
        "when_confirmed",
        _confirm_without_quorum,
    ),
    "overdue-lease": Rule(
        "a shard whose stop is overdue is reassigned only after its own lease has run out",
        SoftState,
        "track_handoffs",
        _treat_overdue_stops_as_finished,
    ),
    "not-renewed": Rule(
        "heartbeat responses name the shards whose lease is no longer renewed",
        service,
        "_heartbeat_result",
        _renew_every_shard,
    ),
    "closing-unanswered": Rule(
        "an incarnation's lease is not renewed while the entry that ends it is being committed",
        LeaseTracker,
        "close",
        _keep_renewing_while_closing,
    ),
    "cursor-floor": Rule(
        "after losing its lease, an executor ignores assignments older than the next renewal",
        Reconciler,
        "_set_arrived",
        _accept_stale_assignments,
    ),
    "ack-epoch": Rule(
        "an acknowledgement counts for the handoff of its epoch only",
        handoffs,
        "_in_handoff",
        _accept_acks_of_any_epoch,
    ),
    "lease-bound": Rule(
        "the leader relies on a shortened lease only after the longer ones have run out",
        deadlines,
        "old_leases_end_at",
        _shorten_lease_at_once,
    ),
    "claim-window": Rule(
        "after all state is lost, nothing is placed until all earlier leases have run out",
        claim_window,
        "window_ends_at",
        _close_claim_window_at_once,
    ),
    "restart-hold": Rule(
        "after a restart of all nodes, no assignments are delivered for one lease",
        RestartGuard,
        "holds",
        lambda _: lambda _self, _namespace, _now: False,
    ),
    "adopted-unknown": Rule(
        "a recorded incarnation gets a lease even if this leader has never heard from it",
        membership,
        "_grant_missing_leases",
        lambda _: lambda _namespace, _soft, _now: None,
    ),
}


@contextlib.contextmanager
def left_out(names: Sequence[str]) -> Iterator[None]:
    """Disable the named rules for the duration of the block."""
    with contextlib.ExitStack() as stack:
        for name in names:
            rule = RULES[name]
            original = getattr(rule.owner, rule.name)
            setattr(rule.owner, rule.name, rule.without(original))
            stack.callback(setattr, rule.owner, rule.name, original)
        yield
