"""Detects executors that may have joined under other names than an import gave them."""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from coordinator.core.model.shard import Cause, Shard
from coordinator.core.placement.imported_shards import awaited_executors
from coordinator.core.queries.conditions.model import Finding, Observation
from coordinator.core.queries.traffic import list_names
from coordinator.core.state.namespace import NamespaceState

JOINED_MS: Final = 60_000
"""An executor has its imported shards long before this."""

OWNED_EXAMINED_MAX: Final = 10
"""An executor receives its imported shards first."""


def unmatched_executors(seen: Observation) -> Iterator[Finding]:
    """Executors without an imported shard, while imported shards wait for other names."""
    namespace = seen.namespace
    if not (awaited := awaited_executors(namespace, seen.at_ms)):
        return
    if names := [
        name
        for name in seen.fleet.open_executors
        if seen.at_ms - namespace.executors[name].joined_at_ms >= JOINED_MS
        and not _may_be_imported(namespace, name)
    ]:
        yield Finding(
            f"Executors have joined, but have no imported shard: {list_names(names)}."
            f" The import waits for other names: {list_names(awaited)}."
        )


def _may_be_imported(namespace: NamespaceState, executor: str) -> bool:
    shards = namespace.shards.get_all(islice(namespace.owned(executor), OWNED_EXAMINED_MAX))
    return executor in namespace.imported or not all(map(_goes_to_any_name, shards))


def _goes_to_any_name(shard: Shard) -> bool:
    """Whether the owner got it as a new shard or by balancing, as one with a wrong name would."""
    is_new = shard.cause is Cause.PLACED and not (shard.previous or shard.pin)
    return is_new or shard.cause is Cause.BALANCE
