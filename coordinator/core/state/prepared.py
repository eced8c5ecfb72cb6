"""Builds the shards of a large fixed namespace in slices, before the namespace is created.

This is only a cache. Creation builds whatever is missing, so a node that skipped some slices
reaches the same state, and clients never see an incomplete namespace.
"""

from typing import Final

from coordinator.core.model.shard import Shard
from coordinator.core.state.table import Table, part_of

SLICE_SHARDS: Final = 4_000
"""Shards per `PrepareShards` command, which take under 10 ms."""


class PreparedShards:
    """The tables of a new fixed namespace with `count` shards."""

    def __init__(self) -> None:
        self.count = 0
        self.shards: Table[Shard] = Table()
        self.placeable: Table[None] = Table()

    def step_toward(self, count: int) -> None:
        """Resize by at most two slices, so that a late node catches up."""
        change = max(-2 * SLICE_SHARDS, min(count - self.count, 2 * SLICE_SHARDS))
        self.resize(self.count + change)

    def resize(self, count: int) -> None:
        """Add or remove the highest shards."""
        for key in map(str, range(self.count, count)):
            part = part_of(key)
            self.shards.parts[part][key] = Shard(key)
            self.placeable.parts[part][key] = None
        for key in map(str, range(count, self.count)):
            del self.shards[key], self.placeable[key]
        self.count = count
