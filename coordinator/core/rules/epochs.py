"""Rules that raise the epoch counter and the epochs of running shards."""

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
    """Validate a floor. `created` tells whether it raises the counter."""
    ceiling = epoch_ceiling(command.at_ms)
    if command.above < next_epoch:
        return Applied()
    if command.above > ceiling:
        # A mistyped floor could never be undone, and claims to its epochs would be refused.
        return Refused(
            Reason.INVALID,
            f"epoch {command.above} is more than a day ahead of the leader's clock (the limit is"
            f" {ceiling}); check the number, or correct the clock first",
        )
    return Applied(created=True)


def record_floor(txn: Transaction, command: RaiseEpochFloor) -> None:
    """Add a raised floor to a namespace's events."""
    txn.emit(
        EventKind.EPOCH_FLOOR_RAISED,
        command.at_ms,
        by=command.by,
        reason=command.reason,
        detail=f"above {command.above}",
    )


def reissue(txn: Transaction, command: ReissueEpochs) -> Outcome:
    """Grant shards to their owners again, which cancels a warm-up on another executor.

    A shard that is being released is skipped: it gets a new epoch before it runs again.
    """
    for shard in filter(None, map(txn.shard, command.keys)):
        is_low = shard.epoch <= command.above < txn.next_epoch
        if is_low and shard.executor is not None and shard.state is not ShardState.RELEASING:
            txn.grant(shard, shard.executor, Cause.CLAIM, command.at_ms)
    return Applied(resource=command.namespace, count=len(txn.shards))
