"""The memory that owners have reported for their shards, with a total per executor."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from coordinator.core.model.shard import Shard, ShardState


@dataclass(slots=True)
class ShardMemory:
    """Sizes are integers, so totals do not depend on the order of changes."""

    by_key: dict[str, int] = field(default_factory=dict)
    totals: dict[str, tuple[int, int]] = field(default_factory=dict)
    """By executor, the number and the memory of the reported shards that it owns or receives."""
    _copy: dict[str, int] | None = field(default=None, compare=False)

    def frozen(self) -> Mapping[str, int]:
        """Return a copy of `by_key`. Callers share it until a size changes."""
        if self._copy is None:
            self._copy = self.by_key.copy()
        return self._copy

    def record(self, shard: Shard, memory: int) -> None:
        """Set a shard's memory."""
        if shard.key in self.by_key:
            self._count(shard, -1)
        self.by_key[shard.key], self._copy = memory, None
        self._count(shard, 1)

    def before_write(
        self, shards: Mapping[str, Shard], changes: Mapping[str, Shard | None]
    ) -> None:
        """Move sizes along with their shards. Deleting or parking a shard forgets its size."""
        for key in filter(self.by_key.__contains__, changes) if self.by_key else ():
            self._count(shards[key], -1)
            new = changes[key]
            if new is None or new.state is ShardState.PARKED:
                del self.by_key[key]
                self._copy = None
            else:
                self._count(new, 1)

    def _count(self, shard: Shard, sign: int) -> None:
        for executor in filter(None, (shard.executor, shard.target)):
            count, memory = self.totals.pop(executor, (0, 0))
            if count + sign:
                self.totals[executor] = (count + sign, memory + sign * self.by_key[shard.key])
