"""Chooses executors for new shards and for the shards of lost or draining executors.

Shards are placed heaviest first, each on the allowed executor that ends up least utilised.
"""

from collections.abc import Iterable, Mapping
from hashlib import blake2s
from heapq import heapify, heappop, heappush, heapreplace
from math import fsum, inf

from coordinator.core.model.eligibility import Room
from coordinator.core.planner.model import (
    Placement,
    Placements,
    PlanExecutor,
    PlanShard,
    RampAllowance,
    interleave_zones,
)
from coordinator.core.planner.move_limits import RampUse

# Shards below this fraction of the mean executor load are spread by count. By load they would all
# go to one executor, and even idle shards cost memory and handoffs.
IDLE_RATIO = 1e-4

# Shards above this fraction of the largest free memory are placed first, while they still fit.
LARGE_RATIO = 0.1

# (load, shard count, executor index). The first two are swapped when placing idle shards.
_Entry = tuple[float, float, int]


def place(
    shards: Iterable[PlanShard],
    executors: Iterable[PlanExecutor],
    loads: Mapping[str, float],
    counts: Mapping[str, int],
    ramps: Mapping[str, RampAllowance] | None = None,
    *,
    room: Room | None = None,
    shards_each: int = 1,
    tries_max: float = inf,
) -> Placements:
    """Place shards, given each executor's current `loads` and shard `counts`.

    Ties go to the executor with fewer shards, then round-robin by zone, then by name. Bans, `ramps`
    and `room` apply; holds do not. A shard that no executor can take is returned as unplaced.
    With `shards_each`, each item stands for that many shards.

    A shard usually needs one try. It needs one for each executor if their capacities all differ, or
    if most of them may not take it. After `tries_max` tries, the other shards are in neither list.
    """
    queue = sorted(shards, key=lambda shard: (-shard.load, shard.key))
    fleet = _ExecutorHeaps(executors, loads, counts, ramps or {}, room)
    mean = fsum([*fleet.loads, *(shard.load for shard in queue)]) / max(1, len(fleet.executors))
    idle_below = mean * IDLE_RATIO
    placed: list[Placement] = []
    unplaced: list[str] = []
    large, queue = fleet.split_by_memory(queue)
    heavy = [shard for shard in queue if shard.load > idle_below]
    for is_idle, batch in ((False, large + heavy), (True, queue[len(heavy) :])):
        if batch:
            fleet.rank(by_count=is_idle)
        for shard in batch:
            if fleet.tries >= tries_max:
                break
            target = fleet.assign(shard, shards_each, by_count=is_idle)
            if target is None:
                unplaced.append(shard.key)
            else:
                placed.append(Placement(shard.key, target, shard.load))
    return Placements(tuple(placed), tuple(unplaced))


def hash_place(keys: Iterable[str], executors: Iterable[str]) -> dict[str, str]:
    """Assign each key by its BLAKE2s digest modulo the number of executors.

    The digest is read as a big-endian integer and executors are sorted by name. This must match the
    routers' fallback.
    """
    fleet = sorted(set(executors))
    if not fleet:
        return {}
    return {
        key: fleet[int.from_bytes(blake2s(key.encode()).digest(), "big") % len(fleet)]
        for key in keys
    }


class _ExecutorHeaps:
    """The executors that can receive shards, in one min-heap per capacity.

    Among executors of equal capacity the least loaded is best for every shard, so only the heads of
    the heaps are compared.
    """

    def __init__(
        self,
        executors: Iterable[PlanExecutor],
        loads: Mapping[str, float],
        counts: Mapping[str, int],
        ramps: Mapping[str, RampAllowance],
        room: Room | None,
    ) -> None:
        self.executors = interleave_zones(executor for executor in executors if executor.is_open)
        self.loads = [loads.get(executor.name, 0.0) for executor in self.executors]
        self._counts = [counts.get(executor.name, 0) for executor in self.executors]
        self._ramps = RampUse(ramps)
        self._room = room
        self.tries = 0
        self._least_memory = 0
        self._heaps: dict[float, list[_Entry]] = {}
        self._sort_keys: tuple[list[float] | list[int], ...] = ()
        """Primary and secondary sort key of each executor."""

    def split_by_memory(self, shards: list[PlanShard]) -> tuple[list[PlanShard], list[PlanShard]]:
        """Return the shards that need much of an executor's memory, largest first, and the rest."""
        room = self._room
        if room is None:
            return [], shards
        sizes = {shard.key: room.limits.memory_of(shard.key) for shard in shards}
        self._least_memory = min(sizes.values(), default=0)
        free = max((room.usage(member.name).largest_fit for member in self.executors), default=inf)
        large = [shard for shard in shards if sizes[shard.key] > LARGE_RATIO * free]
        large.sort(key=lambda shard: -sizes[shard.key])
        return large, [shard for shard in shards if sizes[shard.key] <= LARGE_RATIO * free]

    def rank(self, *, by_count: bool) -> None:
        """Order the heaps by load, or by count for idle shards."""
        self._heaps = {}
        first, second = (self._counts, self.loads) if by_count else (self.loads, self._counts)
        self._sort_keys = (first, second)
        for entry in zip(first, second, range(len(self.executors)), strict=True):
            self._heaps.setdefault(self.executors[entry[2]].capacity, []).append(entry)
        for heap in self._heaps.values():
            heapify(heap)

    def assign(self, shard: PlanShard, count: int, *, by_count: bool) -> str | None:
        """Add the shard to the best executor and return its name, or None if none is allowed."""
        added = count if by_count else shard.load
        skipped: list[tuple[list[_Entry], _Entry]] = []
        best: tuple[float, float, int] | None = None
        for capacity, heap in self._heaps.items():
            while heap:
                self.tries += 1
                first, second, index = heap[0]
                if self._is_allowed(index, shard):
                    rank = ((first + added) / capacity, second, index)
                    best = rank if best is None else min(best, rank)
                    break
                entry = heappop(heap)
                # Drop these for good: rechecking 1,000 per shard would stall the loop.
                if not self._is_at_limit(self.executors[index].name):
                    skipped.append((heap, entry))
        if best is not None:
            self._add_shard(best[2], shard, count)
            heapreplace(self._heaps[self.executors[best[2]].capacity], self._entry(best[2]))
        for heap, entry in skipped:
            heappush(heap, entry)
        return None if best is None else self.executors[best[2]].name

    def _entry(self, index: int) -> _Entry:
        first, second = self._sort_keys
        return first[index], second[index], index

    def _is_at_limit(self, name: str) -> bool:
        return self._ramps.is_used_up(name) or (
            self._room is not None and self._room.usage(name).largest_fit < self._least_memory
        )

    def _is_allowed(self, index: int, shard: PlanShard) -> bool:
        name = self.executors[index].name
        if self._room is not None and self._room.obstacle(shard.key, name):
            return False
        return name not in shard.banned and self._ramps.has_room(name, shard.load)

    def _add_shard(self, index: int, shard: PlanShard, count: int) -> None:
        self.loads[index] += shard.load
        self._counts[index] += count
        self._ramps.use(self.executors[index].name, shard.load)
        if self._room is not None:
            self._room.add(shard.key, self.executors[index].name)
