"""Tells the leader how full the container is, so that balancing does not overfill it.

A report is computed from the container's `measured` bytes, without those of its neighbours:

    base       = measured, before the executor had any shard
    of_shards  = held * the estimate of one shard, from `MemoryShare`
    used       = min(measured, base + of_shards)
    settled    = the fewest shards that were held during the last `SETTLING_S`

What is measured above `base + of_shards` was freed by shards that have left. Python will use it
again, so it counts as free.

`of_shards / held` is far too high for a further shard if the first one has loaded a model. So the
leader also gets `of_arrivals / arrivals`: the growth of `used` per shard that has joined others.
For example, `used` is 900 MB with 2 shards, and 930 MB once 3 more have settled. Then `arrivals` is
3 and `of_arrivals` is 30 MB. If `used` later exceeds 960 MB with no further shard, the process has
grown more without arrivals than with them, as it does with a cache, and both return to 0.
"""

import math
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from msgspec import UNSET, UnsetType

from shard_coordinator.executor.loads.memory_group import MemoryUse, find_memory_group, read_memory
from shard_coordinator.executor.loads.memory_shares import MemoryShare
from shard_coordinator.wire.protocol import MemorySignals

SETTLING_S: Final = 10.0  # how long a new shard may take to load its state


def own_container() -> ContainerMemory | None:
    """Begin to measure this process's container, if that has a memory limit."""
    group = find_memory_group()
    return None if group is None else ContainerMemory(partial(read_memory, group))


class _Arrivals:
    """The shards that have joined others, and by how many bytes `used` grew while they loaded."""

    def __init__(self) -> None:
        self.count = 0
        self.growth = 0
        self._last_held = 0
        self._last_used = 0
        self._used_after_arrival = 0

    def record_settled(self, held: int, used: int) -> None:
        """Follow a measurement during which no shard was loading."""
        growth_since_arrival = used - self._used_after_arrival
        # The first shards may have caused the loading of a model, so they tell nothing.
        if self._last_held > 0 and held > self._last_held:
            self.count += held - self._last_held
            self.growth += max(0, used - self._last_used)
            self._used_after_arrival = used
        elif self.growth > 0 and growth_since_arrival > self.growth:
            self.count = self.growth = 0
        self._last_held, self._last_used = held, used


class ContainerMemory:
    """Measures the whole container, so child processes count.

    Workers that share a container each take its whole growth for their own. Their shards then seem
    as many times larger as there are workers, which divides the free memory between them.

    Neighbours in a parent cgroup, such as other units of a slice, only take room away.
    """

    def __init__(self, read: Callable[[], MemoryUse | None]) -> None:
        """Create it before the executor has any shard."""
        self._read: Final = read
        first = read() or MemoryUse(0, 0)
        self._base: Final = first.used - first.of_neighbours
        self._share: Final = MemoryShare(first.limit - self._base)
        self._counts: Final[deque[tuple[float, int]]] = deque()
        """The time and the number of shards at each report, back to `SETTLING_S` ago."""
        self._arrivals: Final = _Arrivals()

    def report(self, now: float, held: int) -> MemorySignals | UnsetType:
        """Measure now, with this many shards."""
        if (use := self._read()) is None:
            return UNSET
        measured = use.used - use.of_neighbours
        self._share.update(max(0, measured - self._base), held=held, started=held)
        of_shards = math.ceil(self._share.bytes * held)
        used = min(measured, self._base + of_shards)
        settled = self._count_settled(now, held)
        if settled == held:
            self._arrivals.record_settled(held, used)
        return MemorySignals(
            limit=use.limit,
            used=used + use.of_neighbours,
            of_shards=of_shards,
            settled=settled,
            arrivals=self._arrivals.count,
            of_arrivals=self._arrivals.growth,
        )

    def _count_settled(self, now: float, held: int) -> int:
        """Return the fewest shards that the executor had during the last `SETTLING_S`."""
        self._counts.append((now, held))
        while len(self._counts) > 1 and self._counts[1][0] <= now - SETTLING_S:
            self._counts.popleft()
        return min(count for _, count in self._counts)
