"""The ownership safety rules that a simulation can disable by name, to show that each is needed.

Disabling a rule temporarily replaces one attribute of the product, so production code needs no
switch. A stop is *overdue* once it has exceeded the release timeout, the time that the policy
allows for it.

An executor process holds a *lock file* for its name, so a free lock proves that it has exited.
`python -m tests.sim --without NAME` and `test_rules.py` disable these rules, with the replacements
in `unsafe.py`.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from coordinator.consensus import ConsensusNode
from coordinator.core.moves.decisions import deadlines
from coordinator.core.ownership.decisions import claim_window, membership
from coordinator.core.ownership.trackers.cluster_restart import RestartGuard
from coordinator.core.ownership.trackers.leases import LeaseTracker
from coordinator.core.rules import executors, handoffs
from coordinator.core.tracking.soft_state import SoftState
from coordinator.leader import heartbeats
from shard_coordinator.executor.crashes.name_lock import MachineLock, NameLock
from shard_coordinator.executor.shards.reconciler import Reconciler
from shard_coordinator.ownership import lease
from tests.sim.system import unsafe


@dataclass(frozen=True, slots=True)
class Rule:
    """A rule's purpose and how to disable it."""

    description: str
    owner: Any
    """The module or class whose attribute is replaced."""
    attribute: str
    build_unsafe: Callable[[Any], Any]
    """Maps the original attribute to its replacement."""


RULES: Final[Mapping[str, Rule]] = {
    "supersession-wait": Rule(
        "a new process of an executor waits until the previous one can no longer act",
        owner=executors,
        attribute="_supersede",
        build_unsafe=unsafe.supersede_without_waiting,
    ),
    "sibling-lock": Rule(
        "an executor reports the exit of another on its host only if it can take that one's lock",
        owner=MachineLock,
        attribute="_probe",
        build_unsafe=unsafe.read_without_lock,
    ),
    "lock-identity": Rule(
        "an unlocked copy of a lock file does not prove that its process has exited",
        owner=MachineLock,
        attribute="_checksum",
        # This checksum does not cover the file's inode, so a copy passes it too.
        build_unsafe=lambda _original: NameLock._checksum,
    ),
    "lease-stretch": Rule(
        "the leader waits longer than the lease, in case the executor's clock is slow",
        owner=LeaseTracker,
        attribute="lease_end",
        build_unsafe=unsafe.lease_end_without_drift_margin,
    ),
    "lease-margin": Rule(
        "an executor ends its lease early, in case the leader's clock is fast",
        owner=lease,
        attribute="CLOCK_ERROR",
        build_unsafe=lambda _original: 0.0,
    ),
    "new-leader-lease": Rule(
        "a new leader grants everyone a full lease before it takes anything away",
        owner=LeaseTracker,
        attribute="begin_term",
        build_unsafe=unsafe.third_of_a_lease_after_election,
    ),
    "quorum-confirmed": Rule(
        "a heartbeat gets a response only after a quorum confirmed the leader",
        owner=ConsensusNode,
        attribute="when_confirmed",
        build_unsafe=unsafe.confirm_without_quorum,
    ),
    "overdue-lease": Rule(
        "a shard whose stop is overdue is reassigned only after its own lease has run out",
        owner=SoftState,
        attribute="track_handoffs",
        build_unsafe=unsafe.treat_overdue_stops_as_finished,
    ),
    "not-renewed": Rule(
        "heartbeat responses name the shards whose lease is no longer renewed",
        owner=heartbeats.Heartbeats,
        attribute="_result",
        build_unsafe=unsafe.renew_every_shard,
    ),
    "closing-unanswered": Rule(
        "an incarnation's lease is not renewed while the entry that ends it is being committed",
        owner=LeaseTracker,
        attribute="close",
        build_unsafe=unsafe.keep_renewing_while_closing,
    ),
    "cursor-floor": Rule(
        "after losing its lease, an executor ignores assignments older than the next renewal",
        owner=Reconciler,
        attribute="_set_arrived",
        build_unsafe=unsafe.accept_stale_assignments,
    ),
    "ack-epoch": Rule(
        "an acknowledgement counts for the handoff of its epoch only",
        owner=handoffs,
        attribute="_in_handoff",
        build_unsafe=unsafe.accept_acks_of_any_epoch,
    ),
    "lease-bound": Rule(
        "the leader relies on a shortened lease only after the longer ones have run out",
        owner=deadlines,
        attribute="old_leases_end_at",
        build_unsafe=unsafe.shorten_lease_at_once,
    ),
    "claim-window": Rule(
        "after all state is lost, nothing is placed until all earlier leases have run out",
        owner=claim_window,
        attribute="window_ends_at",
        build_unsafe=unsafe.close_claim_window_at_once,
    ),
    "restart-hold": Rule(
        "after a restart of all nodes, no assignments are delivered for one lease",
        owner=RestartGuard,
        attribute="holds",
        build_unsafe=lambda _original: lambda _self, _namespace, _now: False,
    ),
    "adopted-unknown": Rule(
        "a recorded incarnation gets a lease even if this leader has never heard from it",
        owner=membership,
        attribute="_grant_missing_leases",
        build_unsafe=lambda _original: lambda _namespace, _soft, _now: None,
    ),
}


@contextlib.contextmanager
def disabled(names: Sequence[str]) -> Iterator[None]:
    """Disable the named rules for the duration of the block."""
    with contextlib.ExitStack() as stack:
        for name in names:
            rule = RULES[name]
            original = getattr(rule.owner, rule.attribute)
            setattr(rule.owner, rule.attribute, rule.build_unsafe(original))
            stack.callback(setattr, rule.owner, rule.attribute, original)
        yield
