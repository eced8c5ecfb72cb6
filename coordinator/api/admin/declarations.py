"""Checks and commits the keys of a declaration in batches.

As one log entry, the 100,000 keys of a request would block every node for about an election
timeout. Declaring a key twice is harmless, so a request that fails halfway can be repeated.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from itertools import batched
from typing import Final

from coordinator.api.http.query import shard_key
from coordinator.consensus import NotLeader, OutcomeUnknown, Overloaded
from coordinator.core.commands import Applied, DeclareShards, Entry, Once, Outcome, Refused
from coordinator.core.model.types import NamespaceKind
from coordinator.core.state.namespace import NamespaceState
from coordinator.store.store import ReplicatedStore

BATCH_KEYS: Final = 5_000


async def checked_keys(given: Sequence[str]) -> tuple[str, ...]:
    """Return the distinct keys, or raise `ApiError` for the first invalid one."""
    keys: dict[str, None] = {}
    for index, key in enumerate(given):
        if index and index % BATCH_KEYS == 0:
            await asyncio.sleep(0)
        keys[shard_key(key, f"keys[{index}]")] = None
    return tuple(keys)


def batches_of(namespace: NamespaceState, keys: tuple[str, ...], new: int) -> list[DeclareShards]:
    """Return at least one command. If the `new` keys do not fit, one has all, and is refused."""
    info = namespace.info
    room = info.policy.max_shards - len(namespace.shards) if info.kind is NamespaceKind.OPEN else 0
    if not keys or new > room:
        return [DeclareShards(namespace=info.name, keys=keys)]
    return [DeclareShards(namespace=info.name, keys=batch) for batch in batched(keys, BATCH_KEYS)]


async def commit_batches(
    store: ReplicatedStore, first: Entry, later: Sequence[DeclareShards]
) -> Outcome:
    """Commit the batches until one is refused, and add up their outcomes."""
    total = await store.execute(first)
    for number, command in enumerate(later):
        if isinstance(total, Refused):
            break
        entry: Entry = command
        if isinstance(first, Once):  # no client's idempotency key has a line break
            entry = replace(first, key=f"{first.key}\n{number}", command=command)
        try:
            outcome = await store.execute(entry)
        except (NotLeader, Overloaded) as error:  # these would promise that nothing has changed
            raise OutcomeUnknown(f"only some keys were declared: {error}") from error
        if isinstance(outcome, Refused):
            return replace(outcome, detail=f"{outcome.detail}; {total.count} were created first")
        total = Applied(count=total.count + outcome.count, created=total.created or outcome.created)
    return total
