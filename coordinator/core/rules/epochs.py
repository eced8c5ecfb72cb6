"""Rules that make epochs higher, for when an application has already seen higher ones.

Each time a shard gets an owner, it gets a new epoch from one cluster-wide counter. A fenced store
rejects writes whose epoch is lower than one it has seen. After a move to another cluster, the
counter can be behind what the store has seen, and the store would reject every owner.

The repair has two steps. `RaiseEpochFloor` moves the counter above a given number, the *floor*.
`ReissueEpochs` then gives new epochs to the shards that are already running.
"""

from coordinator.core.commands import (
    Applied,
    Outcome,
    RaiseEpochFloor,
    Reason,
    Refused,
    ReissueEpochs,
)
from coordinator.core.model.events import EventKind
from coordinator.core.model.shard import Cause, ShardState
from coordinator.core.state.claims import epoch_ceiling
from coordinator.core.state.transaction import Transaction


def check_floor(command: RaiseEpochFloor, next_epoch: int) -> Outcome:
    """Check a new floor, and refuse one that is implausibly high.

    The outcome's `created` is false if the counter is already above the floor.
    """
    ceiling = epoch_ceiling(command.at_ms)
    if command.above < next_epoch:
        return Applied()
    if command.above > ceiling:
        # The counter never goes back, so a mistyped floor could not be undone. After a loss of
        # state, the cluster would also refuse executors that report such high epochs.
        return Refused(
            Reason.INVALID,
            f"epoch {command.above} is more than a day ahead of the leader's clock (the limit is"
            f" {ceiling}); check the number, or correct the clock first",
        )
    return Applied(created=True)


def record_floor(txn: Transaction, command: RaiseEpochFloor) -> None:
    """Record in a namespace's event log that the floor was raised."""
    txn.emit(
        EventKind.EPOCH_FLOOR_RAISED,
        command.at_ms,
        by=command.by,
        reason=command.reason,
        detail=f"above {command.above}",
    )


def reissue(txn: Transaction, command: ReissueEpochs) -> Outcome:
    """Give a new epoch to each listed shard whose epoch is not above `command.above`.

    The shard keeps its owner. If another executor was preparing to take it over, that handoff is
    cancelled. A shard that its owner is releasing is skipped, because it gets a new epoch anyway
    when it is next assigned.
    """
    for shard in filter(None, map(txn.shard, command.keys)):
        is_low = shard.epoch <= command.above < txn.next_epoch
        if is_low and shard.executor is not None and shard.state is not ShardState.RELEASING:
            txn.grant(shard, shard.executor, Cause.CLAIM, command.at_ms)
    return Applied(resource=command.namespace, count=len(txn.shards))
