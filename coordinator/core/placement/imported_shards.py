"""Selects the imported shards that can be placed now."""

from collections.abc import Iterator
from itertools import islice

from coordinator.core.model.shard import Shard
from coordinator.core.state.namespace import NamespaceState


def awaited_executors(namespace: NamespaceState, at_ms: int) -> set[str]:
    """The preferred owners that have not joined, while their shards still wait for them."""
    if at_ms >= namespace.info.import_wait_until_ms:
        return set()
    return namespace.imported.keys() - namespace.executors.keys()


def imported_batches(namespace: NamespaceState, at_ms: int, size: int) -> Iterator[list[Shard]]:
    """Yield the imported shards that no longer wait, without visiting those that do.

    Shards of registered executors come first, so that the others are placed around their load.
    """
    ready = namespace.imported.keys() - awaited_executors(namespace, at_ms)
    names = sorted(ready, key=lambda name: (name not in namespace.executors, name))
    keys = (key for name in names for key in namespace.imported[name])
    while batch := [namespace.shards[key] for key in islice(keys, size)]:
        yield batch
