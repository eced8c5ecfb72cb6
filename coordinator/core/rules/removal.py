"""Reassigns the shards of an incarnation that can no longer act, in batches.

If shards remain after a batch, the executor's record keeps a `PendingRemoval`, and the leader
continues with `ContinueRemoval`.
"""

from collections.abc import Mapping
from dataclasses import replace
from itertools import repeat

from coordinator.core.model.shard import Cause, ShardState
from coordinator.core.model.types import CloseCause, Executor, PendingRemoval
from coordinator.core.rules.handoffs import complete, return_to_owner
from coordinator.core.rules.poison import CrashStrikes
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.transaction import Transaction

BATCH_SHARDS = 200
"""Shards per command, which is part of the log format. A step proposes several commands."""


def next_keys(namespace: NamespaceState, executor: str, after: str = "") -> tuple[list[str], bool]:
    """Return the sorted keys of the next batch, and whether it is the last."""
    return namespace.key_order.first(executor, after, BATCH_SHARDS)


def vacate(
    txn: Transaction,
    record: Executor,
    removal: PendingRemoval,
    placements: Mapping[str, str],
    *,
    is_whole: bool = False,
    reserves: bool = False,
) -> int:
    """Reassign a batch of an executor's shards, and delete its record after the last batch.

    Each shard goes to its entry in `placements`, or else to its handoff target, or is freed or,
    with `reserves`, reserved. Incoming handoffs are aborted. `is_whole` ignores the batch limit.
    Returns the number of reserved shards.
    """
    base = txn.base
    keys, is_last = next_keys(base, record.id)
    if is_whole:
        keys, is_last = sorted(base.owned(record.id)), True
    txn.executors[record.id] = (
        None if is_last else replace(record, predecessor=None, evicted=True, ending=removal)
    )
    for key in sorted(base.incoming(record.id)):
        return_to_owner(txn, base.shards[key], removal.at_ms, why="the target is gone")
    cause = Cause.LEAVING if removal.cause is CloseCause.LEFT else Cause.LOST
    if cause is Cause.LOST:
        txn.unsaved += zip(repeat(record.id), keys)
    crash = CrashStrikes.of(record.id, removal)
    reserved = 0
    shards = base.shards.get_all(keys)
    for shard in shards if crash is None else map(crash.add_strike, shards):
        can_assign = shard.marks.fate is None and not (crash and crash.withholds(shard))
        placed, target = placements.get(shard.key), shard.marks.target
        if can_assign and placed and txn.admit(shard, placed):
            txn.grant(shard, placed, cause, removal.at_ms)
        elif can_assign and target and target != placed and txn.admit(shard, target):
            txn.grant(shard, target, cause, removal.at_ms)
        elif reserves and shard.fate is None and shard.pin in (None, record.id):
            txn.reserve(shard, cause)
            reserved += 1
        else:
            txn.free(shard, cause)
    return reserved


def transfer_to_successor(
    txn: Transaction, record: Executor, holder: str, removal: PendingRemoval
) -> int:
    """Grant a batch of `holder`'s shards to its successor `record`. Return the batch size.

    Shards that were being released complete their handoff instead. The successor receives no
    assignments until the last batch.
    """
    base = txn.base
    keys, is_last = next_keys(base, record.id, removal.after)
    txn.executors[record.id] = (
        replace(record, predecessor=None, ending=None)
        if is_last
        else replace(record, predecessor=holder, ending=replace(removal, after=keys[-1]))
    )
    crash = CrashStrikes.of(record.id, removal)
    txn.unsaved += zip(repeat(record.id), keys)
    for key in keys:
        shard = base.shards[key]
        if crash is not None:
            shard = crash.add_strike(shard)
        if crash is not None and crash.withholds(shard):
            txn.free(shard, Cause.LOST)
        elif shard.state is ShardState.RELEASING:
            complete(txn, shard, removal.at_ms)
        elif txn.take_room(shard, record.id):
            txn.free(shard, Cause.LIMIT)
        else:
            txn.grant(shard, record.id, Cause.RESTART, removal.at_ms)
    return len(keys)


def continue_batch(
    txn: Transaction, record: Executor, removal: PendingRemoval, placements: Mapping[str, str]
) -> None:
    """Process the next batch of a pending removal."""
    if record.predecessor is None:
        vacate(txn, record, removal, placements, reserves=record.id in txn.base.reservations)
    elif record.evicted:
        # The evicted successor never ran the shards transferred so far, so reassign those too.
        vacate(txn, record, replace(removal, after=""), placements)
    else:
        transfer_to_successor(txn, record, record.predecessor, removal)
