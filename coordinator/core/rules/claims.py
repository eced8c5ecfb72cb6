"""Rules of the claim window, in which executors reclaim shards from a previous cluster.

`state.claims` decides between competing claims.
"""

from dataclasses import replace

from coordinator.core.commands import (
    AdoptClaims,
    Applied,
    CloseWindow,
    Outcome,
    Reason,
    Refused,
)
from coordinator.core.commands.outcomes import incarnation_closed
from coordinator.core.model.events import EventKind
from coordinator.core.model.policy import SHARDS_MAX
from coordinator.core.model.shard import Cause, Shard
from coordinator.core.model.types import Claim, ClaimWindow, CloseCause, Executor
from coordinator.core.rules.handoffs import release_for
from coordinator.core.rules.reservations import cancel
from coordinator.core.state.claims import ClaimResult, epoch_ceiling, resolve_claim
from coordinator.core.state.transaction import Transaction


def adopt(txn: Transaction, command: AdoptClaims) -> Outcome:
    """Grant an executor its winning claims. `count` is the number of shards granted."""
    record = txn.executor(command.executor)
    if record is None or record.incarnation != command.incarnation or record.evicted:
        cause = txn.base.closed.get((command.executor, command.incarnation), CloseCause.EXPIRED)
        return incarnation_closed(command.executor, command.incarnation, cause)
    window = txn.base.info.window
    if window is None or window.is_sealed:
        return Refused(Reason.CONFLICT, f"namespace {command.namespace!r} no longer accepts claims")
    if record.predecessor is not None:  # A waiting successor has never held a shard.
        return Applied(resource=record.id)
    if command.lease_s > window.lease_s:
        txn.info = replace(txn.base.info, window=replace(window, lease_s=command.lease_s))
    # An ineligible executor keeps the shards that it runs or owns, which can move by handoff later.
    # It does not get back others that it has stopped.
    can_receive = command.is_held or txn.base.is_eligible(record)
    room = min(txn.base.info.policy.max_shards, SHARDS_MAX) - len(txn.base.shards)
    counts = dict.fromkeys(ClaimResult, 0)
    for claim in command.claims:
        shard = txn.shard(claim.key)
        if not can_receive and (shard is None or shard.executor != record.id):
            continue
        is_new = shard is None
        result = ClaimResult.REFUSED
        if room > 0 or not is_new:
            result = _apply_claim(txn, record, claim, command)
        counts[result] += 1
        if is_new and claim.key in txn.shards:
            room -= 1
            # Whether it was declared is lost. If all were kept, idle ones could fill the quota.
            if txn.base.info.policy.idle_shard_ttl_s is not None:
                txn.temporary[claim.key] = True
    for kind, count in (
        (EventKind.CLAIMS_ADOPTED, counts[ClaimResult.ADOPTED]),
        (EventKind.CLAIMS_REFUSED, counts[ClaimResult.REFUSED]),
    ):
        if count:
            txn.emit(
                kind,
                command.at_ms,
                executor=record.id,
                host=record.profile.host,
                detail="held" if command.is_held else "held no more",
                count=count,
            )
    return Applied(resource=record.id, count=counts[ClaimResult.ADOPTED])


def _apply_claim(
    txn: Transaction, record: Executor, claim: Claim, command: AdoptClaims
) -> ClaimResult:
    """Resolve one claim and write the result."""
    if claim.epoch > epoch_ceiling(command.at_ms):
        return ClaimResult.REFUSED
    shard = txn.shard(claim.key)
    result = resolve_claim(
        txn.base.info, shard, record.id, claim.key, claim.epoch, is_held=command.is_held
    )
    if result in (ClaimResult.ADOPTED, ClaimResult.LIFTED):
        shard = shard or Shard(key=claim.key)
        owner = record.id if result is ClaimResult.ADOPTED else shard.executor or ""
        # A running shard is adopted despite pools and ceilings, and then leaves by handoff.
        if not command.is_held and owner != shard.executor and txn.take_room(shard, owner):
            txn.next_epoch = max(txn.next_epoch, claim.epoch + 1)
            txn.put(shard)
            return ClaimResult.REFUSED
        _grant_above(txn, shard, owner, claim.epoch, command.at_ms)
    if shard is not None and shard.executor not in (None, record.id):
        is_won = result is ClaimResult.ADOPTED
        txn.emit(
            EventKind.CLAIM_CONFLICT,
            command.at_ms,
            shard=txn.shard(claim.key),
            executor=shard.executor if is_won else record.id,
            target=record.id if is_won else shard.executor,
            detail=f"{record.id} claims epoch {claim.epoch}",
        )
    return result


def _grant_above(txn: Transaction, shard: Shard, owner: str, claimed: int, at_ms: int) -> None:
    """Grant an epoch above the claimed one. A park or retirement stays in effect."""
    txn.grant(shard, owner, Cause.CLAIM, at_ms, claimed=claimed)
    granted = txn.shard(shard.key)
    if granted is not None and granted.fate is not None:
        release_for(txn, granted, granted.fate)


def open_window(txn: Transaction, lost_id: str, at_ms: int, *, needs_seal: bool = False) -> None:
    """Open a claim window, since only executors know the lost members' last assignments."""
    info = txn.base.info
    window_s = 0.0 if info.window is None else info.window.lease_s
    window = ClaimWindow(
        lease_s=max(info.lease_bound_s, window_s),
        epoch_floor=txn.next_epoch,
        needs_seal=needs_seal or (info.window is not None and info.window.needs_seal),
        standby_epoch=info.standby_epoch,
    )
    txn.info = replace(info, window=window)
    for executor in sorted(txn.base.reservations):
        # The lost members may have assigned the reserved shards to other executors.
        cancel(txn, executor, at_ms)
    what = "started from old journals" if needs_seal else "is lost"
    txn.emit(EventKind.CLAIMS_OPENED, at_ms, detail=f"cluster {lost_id} {what}")


def close_window(txn: Transaction, command: CloseWindow) -> Outcome:
    """Close the claim window, so that shards can be placed and moved."""
    info = txn.base.info
    if command.created_revision != info.created_revision:
        return Refused(Reason.CONFLICT, f"namespace {info.name!r} was deleted and recreated")
    if info.is_restoring:
        return Refused(Reason.CONFLICT, f"namespace {info.name!r} is being restored")
    if info.window is not None and command.only_seals:
        txn.info = replace(info, window=replace(info.window, is_sealed=True))
    elif info.window is not None and (info.window.is_sealed or not info.window.needs_seal):
        txn.info = replace(info, window=None)
        held = len(txn.base.shards) - txn.base.unassigned_count
        if held:  # A new namespace needs no event.
            txn.emit(EventKind.CLAIMS_CLOSED, command.at_ms, count=held)
    return Applied(resource=info.name)
