"""Lower bounds on imbalance, from shard loads and executor capacities alone.

Sums are exact (`math.fsum`), so results do not depend on input order.
"""

from collections.abc import Iterable, Mapping, Sequence
from heapq import heappush, heapreplace
from math import fsum, sqrt

from coordinator.core.planner.incremental import Incremental, run_to_completion
from coordinator.core.planner.model import Dominant, ImbalanceBound, ShardLoads

# Tolerance that keeps n equal shards on n executors from counting as dominant.
_ROUNDING = 1e-12

_EMPTY = ImbalanceBound(spread=0.0, max=0.0, level=0.0, dominant=())


def best_possible(loads: Mapping[str, float], capacities: Iterable[float]) -> ImbalanceBound:
    """Return lower bounds for the capacity-weighted spread and the highest utilisation.

    With equal capacities this is the water-filling bound: each dominant shard has its own executor,
    and the remaining load is divided evenly. Every real placement majorises that vector.

    Otherwise the bound is weaker. The k heaviest shards occupy at most the capacity of the k
    largest executors, and the worst k gives the bound.
    """
    return run_to_completion(
        compute_bound([ShardLoads.of(list(loads), list(loads.values()))], capacities)
    )


def compute_bound(
    groups: Sequence[ShardLoads], capacities: Iterable[float]
) -> Incremental[ImbalanceBound]:
    """Compute `best_possible` incrementally, from shards grouped by executor."""
    largest_first = sorted(capacities, reverse=True)
    if not largest_first or not any(group.keys for group in groups):
        return _EMPTY
    heaviest = yield from _heaviest(groups, len(largest_first))
    even = largest_first[0] == largest_first[-1]
    return (
        _even_bound(groups, heaviest, largest_first)
        if even
        else _uneven_bound(groups, heaviest, largest_first)
    )


_HeavyShard = tuple[float, int]
"""A shard's load and the index of its group."""


def _heaviest(groups: Sequence[ShardLoads], count: int) -> Incremental[list[_HeavyShard]]:
    """Find the `count` heaviest shards, heaviest first."""
    heap: list[_HeavyShard] = []
    for index, group in enumerate(groups):
        has_enough = len(heap) == count
        if has_enough and group.top <= heap[0][0]:
            continue
        cutoff = heap[0][0] if has_enough else -1.0
        for load in [load for load in group.loads if load > cutoff]:
            if len(heap) < count:
                heappush(heap, (load, index))
            elif load > heap[0][0]:
                heapreplace(heap, (load, index))
        yield len(group.loads)
    return sorted(heap, reverse=True)


def _even_bound(
    groups: Sequence[ShardLoads], heaviest: Sequence[_HeavyShard], largest_first: list[float]
) -> ImbalanceBound:
    executors = len(largest_first)
    total = fsum(group.total for group in groups)
    remaining = total
    dominant_count = 0
    for load, _ in heaviest[:-1] if len(heaviest) == executors else heaviest:
        if load <= (remaining + _ROUNDING * total) / (executors - dominant_count):
            break
        remaining -= load
        dominant_count += 1
    heavy = [load for load, _ in heaviest[:dominant_count]]
    level = _remaining_load(groups, heaviest[:dominant_count]) / (executors - dominant_count)
    mean = total / executors
    squares = fsum((load - mean) ** 2 for load in heavy)
    squares += (executors - dominant_count) * (level - mean) ** 2
    return ImbalanceBound(
        spread=sqrt(squares / executors) / mean if heavy else 0.0,
        max=max(heavy, default=level) / largest_first[0],
        level=level / largest_first[0],
        dominant=_name_dominant(groups, heaviest[:dominant_count]),
    )


def _remaining_load(groups: Sequence[ShardLoads], dominant: Sequence[_HeavyShard]) -> float:
    """Sum the load of the other shards. Subtracting from the total would lose precision."""
    by_group: dict[int, list[float]] = {}
    for load, index in dominant:
        by_group.setdefault(index, []).append(-load)
    return max(
        0.0,
        fsum(
            fsum([*group.loads, *by_group[index]]) if index in by_group else group.total
            for index, group in enumerate(groups)
        ),
    )


def _uneven_bound(
    groups: Sequence[ShardLoads], heaviest: Sequence[_HeavyShard], largest_first: list[float]
) -> ImbalanceBound:
    total, total_capacity = fsum(group.total for group in groups), fsum(largest_first)
    mean = total / total_capacity
    top, squares, load, capacity = mean, 0.0, 0.0, 0.0
    for (shard_load, _), executor_capacity in zip(heaviest, largest_first[:-1], strict=False):
        load, capacity = load + shard_load, capacity + executor_capacity
        excess = load - mean * capacity
        if excess > _ROUNDING * total:
            top = max(top, load / capacity)
            squares = max(squares, excess**2 * (1.0 / capacity + 1.0 / (total_capacity - capacity)))
    level, dominant_count = _uneven_level(heaviest, largest_first, total)
    return ImbalanceBound(
        spread=sqrt(squares / total_capacity) / mean if mean > 0.0 else 0.0,
        max=top,
        level=level,
        dominant=_name_dominant(groups, heaviest[:dominant_count]),
    )


def _uneven_level(
    heaviest: Sequence[_HeavyShard], largest_first: Sequence[float], total: float
) -> tuple[float, int]:
    """Return the ideal utilisation without dominant shards, and the number of those shards."""
    load, capacity = total, fsum(largest_first)
    for dominant_count, ((shard_load, _), executor_capacity) in enumerate(
        zip(heaviest, largest_first[:-1], strict=False)
    ):
        if shard_load * capacity <= (load + _ROUNDING * total) * executor_capacity:
            return load / capacity, dominant_count
        load, capacity = max(0.0, load - shard_load), capacity - executor_capacity
    return load / capacity, min(len(heaviest), len(largest_first) - 1)


def _name_dominant(
    groups: Sequence[ShardLoads], dominant: Sequence[_HeavyShard]
) -> tuple[Dominant, ...]:
    """Look up the keys of the dominant shards. Sorted heaviest first, then by key."""
    if not dominant:
        return ()
    min_load = dominant[-1][0]
    named = [
        Dominant(key, load)
        for group in groups
        if group.top >= min_load
        for key, load in zip(group.keys, group.loads, strict=True)
        if load >= min_load
    ]
    return tuple(sorted(named, key=lambda shard: (-shard.load, shard.key)))
