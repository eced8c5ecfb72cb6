"""Rules that record the stops that owners confirm as clean. See `state.clean_stops`."""

from collections.abc import Iterable

from coordinator.core.commands import Applied, ForgetCleanStops, Outcome
from coordinator.core.model.types import Claim
from coordinator.core.state.transaction import Transaction


def confirm(txn: Transaction, executor: str, claims: Iterable[Claim]) -> None:
    """Record a live incarnation's confirmations, for the shards that it still holds a lease on."""
    for claim in claims:
        shard = txn.shard(claim.key)
        if shard is None or (shard.executor, shard.epoch) != (executor, claim.epoch):
            continue
        if not shard.overdue:
            txn.clean_stops[shard.key] = shard.epoch


def forget(txn: Transaction, command: ForgetCleanStops) -> Outcome:
    """Drop all confirmations."""
    txn.clears_clean_stops = True
    return Applied(resource=command.namespace, count=len(txn.base.clean_stops.epochs))
