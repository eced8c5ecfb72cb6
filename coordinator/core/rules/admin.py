"""Rules for policies, drains, cordons and balancer pauses."""

from collections.abc import Iterator
from dataclasses import fields, is_dataclass, replace
from typing import Final, TypedDict

from coordinator.core.commands import (
    Applied,
    EndCordon,
    EndDrain,
    Outcome,
    PauseBalancer,
    Reason,
    Refused,
    ResumeBalancer,
    SetPolicy,
    SettleLease,
    StartCordon,
    StartDrain,
)
from coordinator.core.model.actions import Cordon, Drain, Target, UndoState
from coordinator.core.model.events import EventKind
from coordinator.core.model.types import Pause, TargetKind, kind_error
from coordinator.core.rules import reservations
from coordinator.core.rules.memory_and_pins import pin_conflicts
from coordinator.core.state.transaction import Transaction

TARGETS_MAX: Final = 10_000
"""Limit for drains, and separately for cordons, per namespace. Equals the executor limit."""


def set_policy(txn: Transaction, command: SetPolicy) -> Outcome:
    """Replace the policy if the expected version is current."""
    info = txn.base.info
    if command.expected_version not in (None, info.policy_version):
        return Refused(
            Reason.PRECONDITION_FAILED,
            f"the policy is at version {info.policy_version}, not {command.expected_version}",
        )
    if error := kind_error(info.kind, command.policy):
        return Refused(Reason.INVALID, f"policy.idle_shard_ttl_s {error}")
    for _, conflict in pin_conflicts(txn.base, command.policy):
        return Refused(Reason.CONFLICT, conflict)
    if command.policy != info.policy:
        txn.info = replace(
            info,
            policy=command.policy,
            policy_version=info.policy_version + 1,
            lease_bound_s=max(info.lease_bound_s, command.policy.lease_ttl_s),
        )
        txn.emit(
            EventKind.POLICY_CHANGED,
            command.at_ms,
            by=command.by,
            reason=command.reason,
            detail=", ".join(policy_differences(info.policy, command.policy)),
            former=UndoState(policy=info.policy, policy_version=info.policy_version),
        )
    return Applied(resource=info.name)


def settle_lease(txn: Transaction, command: SettleLease) -> Outcome:
    """Record that all leases granted before the policy's lease was shortened have expired."""
    info = txn.base.info
    if command.policy_version != info.policy_version:
        return Refused(
            Reason.PRECONDITION_FAILED,
            f"the policy is at version {info.policy_version}, not {command.policy_version}",
        )
    if info.lease_bound_s != info.policy.lease_ttl_s:
        txn.info = replace(info, lease_bound_s=info.policy.lease_ttl_s)
    return Applied(resource=info.name)


def start_drain(txn: Transaction, command: StartDrain) -> Outcome:
    """Start a drain and cancel the target's reservations. An existing one keeps its ID."""
    target = (command.kind, command.target)
    existing = txn.base.drains.get(target)
    if existing is not None:
        if command.replaces_expiry and existing.until_ms != command.until_ms:
            txn.drains[target] = _repeated(txn, existing, command)
            former = UndoState(drain=existing)
            _emit_target_event(txn, EventKind.DRAIN_STARTED, command, former, detail=existing.id)
        return Applied(resource=existing.id)
    refusal = _check_target(txn, command.kind, command.target)
    if refusal is not None:
        return refusal
    if len(txn.base.drains) >= TARGETS_MAX:
        return Refused(Reason.QUOTA_EXCEEDED, f"{TARGETS_MAX} drains are in force already")
    drain = Drain(
        id=command.id,
        kind=command.kind,
        target=command.target,
        reason=command.reason,
        by=command.by,
        since_ms=command.at_ms,
        until_ms=command.until_ms,
        serial=txn.base.revision if command.records_result else 0,
    )
    begin_drain(txn, command, drain)
    return Applied(resource=command.id, created=True)


def _repeated[Action: (Drain, Cordon)](
    txn: Transaction, existing: Action, command: StartDrain | StartCordon
) -> Action:
    """The action with its new expiry, and the reason and author of that."""
    if txn.records_details and command.reason:
        return replace(existing, until_ms=command.until_ms, reason=command.reason, by=command.by)
    return replace(existing, until_ms=command.until_ms)


def begin_drain(txn: Transaction, command: StartDrain, drain: Drain) -> None:
    """Store a new drain and cancel the target's reservations, whether or not the target exists."""
    target = (command.kind, command.target)
    txn.drains[target] = drain
    _emit_target_event(txn, EventKind.DRAIN_STARTED, command, UndoState(), detail=command.id)
    for name, reservation in sorted(txn.base.reservations.items()):
        known = ((TargetKind.EXECUTOR, name), (TargetKind.HOST, reservation.host))
        # A reservation records no zone, so any of them may be in the drained zone.
        if name not in txn.reservations and (target in known or command.kind is TargetKind.ZONE):
            reservations.cancel(txn, name, command.at_ms, by=command.by, reason=command.reason)


def end_drain(txn: Transaction, command: EndDrain) -> Outcome:
    """Remove a drain. `count` is 0 if there was none."""
    target = (command.kind, command.target)
    existing = txn.base.drains.get(target)
    if existing is None:
        return Applied(resource=command.target)
    txn.drains[target] = None
    _emit_target_event(
        txn, EventKind.DRAIN_ENDED, command, UndoState(drain=existing), detail=existing.id
    )
    return Applied(resource=existing.id, count=1)


def start_cordon(txn: Transaction, command: StartCordon) -> Outcome:
    """Cordon the target. An existing cordon changes only if it gets another expiry."""
    target = (command.kind, command.target)
    existing = txn.base.cordons.get(target)
    if existing is not None:
        if command.replaces_expiry and existing.until_ms != command.until_ms:
            txn.cordons[target] = _repeated(txn, existing, command)
            _emit_target_event(txn, EventKind.CORDON_STARTED, command, UndoState(cordon=existing))
        return Applied(resource=command.target)
    refusal = _check_target(txn, command.kind, command.target)
    if refusal is not None:
        return refusal
    if len(txn.base.cordons) >= TARGETS_MAX:
        return Refused(Reason.QUOTA_EXCEEDED, f"{TARGETS_MAX} cordons are in force already")
    txn.cordons[target] = Cordon(
        kind=command.kind,
        target=command.target,
        reason=command.reason,
        by=command.by,
        since_ms=command.at_ms,
        until_ms=command.until_ms,
    )
    _emit_target_event(txn, EventKind.CORDON_STARTED, command, UndoState())
    return Applied(resource=command.target, created=True)


def end_cordon(txn: Transaction, command: EndCordon) -> Outcome:
    """Remove a cordon. `count` is 0 if there was none."""
    target = (command.kind, command.target)
    existing = txn.base.cordons.get(target)
    if existing is None:
        return Applied(resource=command.target)
    txn.cordons[target] = None
    _emit_target_event(txn, EventKind.CORDON_ENDED, command, UndoState(cordon=existing))
    return Applied(resource=command.target, count=1)


def pause(txn: Transaction, command: PauseBalancer) -> Outcome:
    """Pause the balancer, replacing any earlier pause."""
    info = txn.base.info
    requested = Pause(
        reason=command.reason,
        by=command.by,
        since_ms=command.at_ms,
        until_ms=command.until_ms,
    )
    if info.pause != requested:
        txn.info = replace(info, pause=requested)
        txn.emit(
            EventKind.BALANCER_PAUSED,
            command.at_ms,
            by=command.by,
            reason=command.reason,
            former=UndoState(pause=info.pause),
            until_ms=command.until_ms,
        )
    return Applied(resource=info.name)


def resume(txn: Transaction, command: ResumeBalancer) -> Outcome:
    """Resume the balancer. `count` is 0 if it was not paused."""
    existing = txn.base.info.pause
    if existing is None:
        return Applied(resource=command.namespace)
    txn.info = replace(txn.base.info, pause=None)
    txn.emit(
        EventKind.BALANCER_RESUMED,
        command.at_ms,
        by=command.by,
        reason=command.reason,
        former=UndoState(pause=existing),
    )
    return Applied(resource=command.namespace, count=1)


def _emit_target_event(
    txn: Transaction,
    kind: EventKind,
    command: StartDrain | EndDrain | StartCordon | EndCordon,
    former: UndoState,
    *,
    detail: str = "",
) -> None:
    txn.emit(
        kind,
        command.at_ms,
        **event_subject((command.kind, command.target)),
        by=command.by,
        reason=command.reason,
        detail=detail,
        count=owned_on(txn, (command.kind, command.target)),
        former=former,
        until_ms=command.until_ms if isinstance(command, StartDrain | StartCordon) else None,
    )


class EventSubject(TypedDict):
    """The event fields that name a target. Exactly one is set."""

    executor: str | None
    host: str | None
    zone: str | None


def event_subject(target: Target) -> EventSubject:
    """Return the event fields that name this target."""
    kind, name = target
    return {
        "executor": name if kind is TargetKind.EXECUTOR else None,
        "host": name if kind is TargetKind.HOST else None,
        "zone": name if kind is TargetKind.ZONE else None,
    }


def owned_on(txn: Transaction, target: Target) -> int:
    """Count the shards owned by the target's executors."""
    return sum(len(txn.base.owned(record.id)) for record in txn.base.covered(target))


def policy_differences(before: object, after: object, prefix: str = "") -> Iterator[str]:
    """Describe each field that differs between two dataclasses."""
    for name in (field.name for field in fields(before)):  # type: ignore[arg-type]
        old, new = getattr(before, name), getattr(after, name)
        if is_dataclass(old):
            yield from policy_differences(old, new, f"{prefix}{name}.")
        elif name == "pools":
            changed = sorted({pool.name for pool in {*old} ^ {*new}})
            yield from (f"pool {pool}" for pool in changed)
        elif old != new:
            yield f"{prefix}{name} {old} -> {new}"


def _check_target(txn: Transaction, kind: TargetKind, target: str) -> Refused | None:
    """Refuse an executor that has no record or reservation. Any host or zone is accepted."""
    is_known = txn.executor(target) is not None or target in txn.base.reservations
    if kind is TargetKind.EXECUTOR and not is_known:
        return Refused(Reason.EXECUTOR_NOT_FOUND, f"no executor {target!r}")
    return None
