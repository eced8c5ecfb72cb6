"""Rules that import shards and restore backups. None of them grants a shard."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from coordinator.core.commands import (
    Applied,
    BeginRestore,
    CreateNamespace,
    DeclareShards,
    EndRestore,
    ImportedShard,
    ImportShards,
    Outcome,
    ParkShard,
    PinShard,
    Reason,
    Refused,
    RestoreRecords,
    SetPolicy,
    StartDrain,
    UnpinShard,
)
from coordinator.core.model.actions import Cordon, Drain, Target
from coordinator.core.model.events import EventKind
from coordinator.core.model.policy import SHARDS_MAX
from coordinator.core.model.shard import Cause, Fate, Shard, ShardState
from coordinator.core.model.types import ClaimWindow, NamespaceKind
from coordinator.core.rules import admin, jobs, parks, shards, standby, wakes
from coordinator.core.rules.memory_and_pins import imported_pin_conflict
from coordinator.core.state.transaction import Transaction


def import_shards(txn: Transaction, command: ImportShards) -> Outcome:
    """Import a batch of shards. `count` is the number created."""
    if conflict := imported_pin_conflict(txn.base, command.shards):
        return Refused(Reason.CONFLICT, conflict)
    info = txn.base.info
    outcome = _merge_shards(txn, command.shards, command.by, info.policy.max_shards)
    txn.info = replace(info, import_wait_until_ms=command.wait_until_ms)
    wakes.restore(txn, command.wakes)
    if txn.shards:
        txn.emit(EventKind.SHARDS_IMPORTED, command.at_ms, by=command.by, count=len(txn.shards))
    return wakes.check_room(txn) or outcome


def creation_for(command: BeginRestore) -> CreateNamespace:
    """The command that creates the namespace, even if `max_shards` was lowered below its size."""
    limit = max(command.policy.max_shards, command.shard_count)
    return CreateNamespace(
        namespace=command.namespace,
        kind=command.kind,
        shard_count=command.shard_count,
        policy=replace(command.policy, max_shards=limit),
        at_ms=command.at_ms,
    )


def begin_restore(txn: Transaction, command: BeginRestore) -> None:
    """Set the policy and pause, and keep a namespace that is not in service from starting shards.

    A namespace in service is not held, so that an interrupted restore cannot block its failover.
    """
    name, by, at_ms = command.namespace, command.by, command.at_ms
    txn.emit(EventKind.RESTORE_STARTED, at_ms, by=by)
    txn.clears_clean_stops = True
    admin.set_policy(txn, SetPolicy(namespace=name, policy=command.policy, by=by, at_ms=at_ms))
    if command.makes_standby:
        standby.become_standby(txn)
        for target, drain in txn.base.drains.items():  # they may have continued in another cluster
            txn.drains[target] = _as_restored(txn, drain, drain.serial)
    info = txn.info or txn.base.info
    if info.pause is None and command.pause and _is_current(txn, command.pause.until_ms):
        info = replace(info, pause=command.pause)
    if info.window is not None or not (txn.base.has_owners or txn.base.reservations):
        window = info.window or ClaimWindow(lease_s=0.0, epoch_floor=txn.next_epoch)
        window = replace(window, lease_s=max(window.lease_s, info.lease_bound_s))
        info = replace(info, window=window, is_restoring=True)
    txn.info = info


def restore_records(txn: Transaction, command: RestoreRecords) -> Outcome:
    """Add saved records. `max_shards` does not apply, because the shards existed before."""
    for target, drain in _missing(txn, command.drains, txn.base.drains).items():
        if drain.is_restored:
            _begin_drain(txn, drain, command.by)
        else:  # an entry from before format 7
            txn.drains[target] = drain
    txn.cordons.update(_missing(txn, command.cordons, txn.base.cordons))
    most = max(len(txn.drains) + len(txn.base.drains), len(txn.cordons) + len(txn.base.cordons))
    if most > admin.TARGETS_MAX:
        detail = f"a namespace has at most {admin.TARGETS_MAX} drains and as many cordons"
        return Refused(Reason.QUOTA_EXCEEDED, detail)
    for row in command.shards if txn.base.info.standby_epoch else ():
        standby.forget_failures(txn, row.key)
    outcome = _merge_shards(txn, command.shards, command.by, SHARDS_MAX)
    wakes.restore(txn, command.wakes)
    jobs.restore(txn, command.jobs, command.saved_at_ms)
    return wakes.check_room(txn) or outcome


def _begin_drain(txn: Transaction, saved: Drain, by: str) -> None:
    command = StartDrain(
        namespace=txn.base.info.name,
        id=saved.id,
        kind=saved.kind,
        target=saved.target,
        reason=saved.reason,
        by=by,
        at_ms=txn.at_ms,
    )
    admin.begin_drain(txn, command, _as_restored(txn, saved))


def _as_restored(txn: Transaction, drain: Drain, serial: int = 0) -> Drain:
    """Return the drain without its progress, and with a new serial unless one is given.

    A requested drain's serial is the revision, which the drains of one command would share.
    Negative numbers leave room for all of them.
    """
    serial = serial or -(txn.base.revision * admin.TARGETS_MAX + len(txn.drains))
    return replace(drain, moved=0, lost=0, finished_ms=None, serial=serial, is_restored=True)


def end_restore(txn: Transaction, command: EndRestore) -> Outcome:
    """Let the leader close the claim window."""
    txn.info = replace(txn.base.info, is_restoring=False)
    txn.emit(EventKind.RESTORE_ENDED, command.at_ms, by=command.by)
    return Applied(resource=command.namespace)


def takes_preference(shard: Shard) -> bool:
    """Whether a shard is unassigned, and neither reserved nor being retried after a failure."""
    is_failing = shard.cause is Cause.FAILED or bool(shard.strikes)
    return shard.state is ShardState.VACANT and shard.reserved is None and not is_failing


def _merge_shards(txn: Transaction, rows: Sequence[ImportedShard], by: str, limit: int) -> Outcome:
    command = DeclareShards(namespace=txn.base.info.name, keys=tuple(row.key for row in rows))
    outcome = shards.declare_within(txn, command, limit)
    is_open = txn.base.info.kind is NamespaceKind.OPEN
    for row in rows:
        shard = shards.shard_to_keep(txn, row.key)
        if shard is not None and shard.fate is not Fate.RETIRED:
            if is_open and row.is_temporary not in (None, row.key in txn.base.temporary):
                txn.temporary[row.key] = bool(row.is_temporary)
            _merge_shard(txn, shard, row, by)
    return outcome


def _merge_shard(txn: Transaction, shard: Shard, row: ImportedShard, by: str) -> None:
    name, key, at_ms = txn.base.info.name, row.key, txn.at_ms
    if row.executor and row.executor != shard.imported_owner and takes_preference(shard):
        shard = shard.replace(cause=Cause.IMPORTED, previous=row.executor)
        txn.put(shard)
        txn.clean_stops[key] = None  # it may have run elsewhere since
    if row.pin == "":
        shards.unpin(txn, UnpinShard(namespace=name, key=key, by=by, at_ms=at_ms))
    elif row.pin is not None and _is_current(txn, row.pin_until_ms):
        pin = PinShard(
            namespace=name,
            key=key,
            executor=row.pin,
            note=row.pin_note,
            until_ms=row.pin_until_ms,
            by=by,
            at_ms=at_ms,
        )
        shards.set_pin(txn, shard, pin)
    if row.park_note is not None and _is_current(txn, row.park_until_ms):
        park = ParkShard(
            namespace=name,
            key=key,
            note=row.park_note,
            by=by,
            at_ms=at_ms,
            replaces_auto_park=row.park_note != shard.note or row.park_until_ms is not None,
            until_ms=row.park_until_ms,
        )
        parks.park(txn, park)


def _missing[Action: (Drain, Cordon)](
    txn: Transaction, saved: Iterable[Action], existing: Mapping[Target, Action]
) -> dict[Target, Action]:
    return {
        (action.kind, action.target): action
        for action in saved
        if (action.kind, action.target) not in existing and _is_current(txn, action.until_ms)
    }


def _is_current(txn: Transaction, until_ms: int | None) -> bool:
    return until_ms is None or until_ms > txn.at_ms
