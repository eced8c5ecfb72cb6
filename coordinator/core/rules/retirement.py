"""The rule that retires the shards that their owner reports as idle or finished.

Retirement is a handoff without a target: the shard is deleted only after its owner has stopped it
or lost its lease.
"""

from coordinator.core.commands import Applied, EndShards, Outcome, Reason, Refused
from coordinator.core.commands.outcomes import incarnation_closed
from coordinator.core.model.events import EventKind
from coordinator.core.model.shard import Fate, Shard
from coordinator.core.model.types import CloseCause, NamespaceKind
from coordinator.core.rules import wakes
from coordinator.core.rules.handoffs import release_for
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.transaction import Transaction


def end_shards(txn: Transaction, command: EndShards) -> Outcome:
    """Begin to retire the shards, skipping stale reports and shards that are kept."""
    record = txn.executor(command.executor)
    if record is None or record.incarnation != command.incarnation or record.evicted:
        cause = txn.base.closed.get((command.executor, command.incarnation), CloseCause.EXPIRED)
        return incarnation_closed(command.executor, command.incarnation, cause)
    if txn.base.info.window is not None:
        # A deleted shard would lose the epoch with which competing claims are compared.
        return Refused(Reason.RECOVERING, "no shard ends while the namespace is recovering")
    ended: list[Shard] = []
    for claim in command.claims if record.predecessor is None else ():
        shard = txn.shard(claim.key)
        if shard is None or (shard.executor, shard.epoch) != (record.id, claim.epoch):
            continue
        if shard.fate is None and not is_kept(txn.base, shard.key, is_idle=command.is_idle):
            release_for(txn, shard, Fate.RETIRED, cause=None)
            wakes.begin_end(txn, shard.key, command)
            ended.append(shard)
        elif shard.fate is not Fate.RETIRED:
            continue
        if command.cancels_wakes:
            wakes.cancel(txn, shard.key)
    if ended:
        txn.emit(
            EventKind.SHARDS_ENDED,
            command.at_ms,
            shard=ended[0] if len(ended) == 1 else None,
            executor=record.id,
            cause=command.cause,
            count=len(ended),
        )
    return Applied(count=len(ended))


def is_kept(namespace: NamespaceState, key: str, *, is_idle: bool) -> bool:
    """Whether a shard stays although its owner reports it as idle, or else as finished."""
    info = namespace.info
    if info.kind is NamespaceKind.FIXED or key in namespace.pinned:
        return True
    if not is_idle or key not in namespace.shards:
        return False
    return info.policy.idle_shard_ttl_s is None or key not in namespace.temporary
