"""The command that replicates the memory of shards."""

from dataclasses import dataclass, field

from coordinator.core.model.formats import since_format


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordMemory:
    """Store the memory that owners report, so that ceilings hold under every leader."""

    namespace: str
    sizes: tuple[tuple[str, int], ...] = field(default=(), metadata=since_format(2))
    """Pairs of shard key and memory."""
    reset: tuple[str, ...] = field(default=(), metadata=since_format(3))
    """Unassigned shards that count with `default_shard_memory` again."""
