"""Tells the leader how full the container is, so that balancing does not overfill it."""

import math
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from shard_coordinator.executor.loads.memory_group import MemoryUse, find_memory_group, read_memory
from shard_coordinator.executor.loads.memory_shares import MemoryShare
from shard_coordinator.wire.protocol import MemorySignals

SETTLING_S: Final = 10.0  # how long a new shard may take to load its state


def own_container() -> ContainerMemory | None:
    """Begin to measure this process's container, if that has a memory limit."""
    group = find_memory_group()
    return None if group is None else ContainerMemory(partial(read_memory, group))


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
        self._last_settled = MemorySignals(0, 0, 0, 0)
        """The last report in which no shard was loading."""
        self._used_after_arrivals = 0
        """`used` when new shards last settled."""

    def report(self, now: float, held: int) -> MemorySignals | UnsetType:
        """Measure now, with this many shards."""
        if (use := self._read()) is None:
            return UNSET
        own = self._measure(now, held, MemoryUse(use.used - use.of_neighbours, use.limit))
        return replace(own, used=own.used + use.of_neighbours)

    def _measure(self, now: float, held: int, use: MemoryUse) -> MemorySignals:
        settled = self._count_settled(now, held)
        self._share.update(max(0, use.used - self._base), held=held, started=held)
        # The rest of the growth was freed by shards that have left, and Python will use it again.
        of_shards = math.ceil(self._share.bytes * held)
        used, last = min(use.used, self._base + of_shards), self._last_settled
        arrivals, of_arrivals = last.arrivals, last.of_arrivals
        if settled < held:
            return MemorySignals(use.limit, used, of_shards, settled, arrivals, of_arrivals)
        # The first shards may have caused the loading of a model, so they tell nothing.
        if held > last.settled > 0:
            arrivals += held - last.settled
            of_arrivals += max(0, used - last.used)
            self._used_after_arrivals = used
        elif used - self._used_after_arrivals > of_arrivals > 0:
            arrivals = of_arrivals = 0  # it also grows without them, as a cache does
        self._last_settled = MemorySignals(use.limit, used, of_shards, held, arrivals, of_arrivals)
        return self._last_settled

    def _count_settled(self, now: float, held: int) -> int:
        """Return the fewest shards that the executor had during the last `SETTLING_S`."""
        self._counts.append((now, held))
        while len(self._counts) > 1 and self._counts[1][0] <= now - SETTLING_S:
            self._counts.popleft()
        return min(count for _, count in self._counts)
