"""Rules that record shard memory, and that keep pins consistent with the policy."""

from collections import Counter
from collections.abc import Iterable, Iterator

from coordinator.core.commands import Applied, ImportedShard, Outcome, RecordMemory
from coordinator.core.model.eligibility import Room
from coordinator.core.model.policy import Policy
from coordinator.core.model.pools import PoolMap
from coordinator.core.model.shard import ShardState
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import current_room, describe_obstacle
from coordinator.core.state.transaction import Transaction


def record_memory(txn: Transaction, command: RecordMemory) -> Outcome:
    """Store the sizes of the shards that still have an owner, and reset unassigned ones."""
    for key, memory in command.sizes:
        shard = txn.shard(key)
        if shard is not None and shard.executor is not None:
            txn.memory[key] = memory
    for key in command.reset:
        shard = txn.shard(key)
        if shard is not None and shard.state is ShardState.VACANT:
            txn.memory[key] = txn.base.info.policy.default_shard_memory
            txn.put(shard)  # so that the leader's index sees the new size
    return Applied(count=len(txn.memory))


def imported_pin_conflict(
    namespace: NamespaceState, rows: Iterable[ImportedShard], room: Room | None = None
) -> str:
    """Describe a new pin that a registered executor's pool or ceilings forbid. Empty if none.

    The pins are added to `room`, which is the current one by default.
    """
    room = room or current_room(namespace)
    if room is None:
        return ""
    for row in rows:
        shard = namespace.shards.get(row.key)
        if row.pin not in namespace.executors or (shard and row.pin == shard.pin):
            continue
        if shard and row.pin in (shard.executor, shard.target):
            room.remove(row.key, row.pin)
        if not room.admit(row.key, row.pin):
            return f"cannot pin {row.key!r}: {describe_obstacle(room, row.key, row.pin)}"
    return ""


def pin_conflicts(namespace: NamespaceState, policy: Policy) -> Iterator[tuple[str, str]]:
    """Yield the key and a description of each pin that the new pools or shard ceiling forbid."""
    old, ceiling = namespace.info.policy, policy.max_shards_per_executor
    if (old.pools, old.max_shards_per_executor) == (policy.pools, ceiling):
        return
    pools, counts = PoolMap(policy.pools), Counter[str]()
    for key in sorted(namespace.pinned):
        record = namespace.executors.get(namespace.shards[key].pin or "")
        if record is None:
            continue
        pool = pools.of_executor(record.profile.zone, record.profile.labels)
        # A pin may be outside its pool already, if its executor's labels changed since.
        if pool != pools.of_key(key) and namespace.pool_of(record) == namespace.pools.of_key(key):
            pinned = f"is pinned to {record.id!r} in pool {pool!r}; unpin it first"
            yield key, f"shard {key!r} would be in pool {pools.of_key(key)!r}, but {pinned}"
            continue
        counts[record.id] += 1
        if ceiling is not None and counts[record.id] > ceiling:
            yield key, f"more than {ceiling} shards are pinned to {record.id!r}; unpin some first"
