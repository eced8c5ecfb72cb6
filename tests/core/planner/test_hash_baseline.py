"""Static hashing, whose balance the coordinator shows to operators for comparison with its own.

`hash_place` assigns each key to an executor by its hash modulo the number of executors. The *hash
baseline* has the statistics of that placement (`modulo`), and of a consistent-hash `ring`.
"""

from bisect import bisect_right
from collections import Counter
from hashlib import blake2s

import pytest

from coordinator.core.planner import (
    ShardLoads,
    compute_hash_baseline,
    hash_baseline_incrementally,
    hash_place,
)
from coordinator.core.planner.hash_baseline import RING_POINTS
from tests.core.planner.fleets import (
    read_loads,
)


def shards_of_load_1(count: int) -> ShardLoads:
    return ShardLoads.of(keys=[str(number) for number in range(count)], loads=[1.0] * count)


def equal_capacities(executor_count: int) -> dict[str, float]:
    return {f"e{number}": 1.0 for number in range(executor_count)}


def test_hashing_over_no_executors_places_nothing() -> None:
    assert hash_place(["k"], []) == {}


def test_hashing_counts_an_executor_named_twice_once() -> None:
    assert hash_place(["k"], ["a", "a", "b"]) == hash_place(["k"], ["b", "a"])


def test_hashing_ignores_the_order_of_keys_and_executors() -> None:
    owners = hash_place(["orders", "mail"], ["b", "a", "c"])
    assert hash_place(["mail", "orders"], ["c", "b", "a"]) == owners


def test_the_modulo_baseline_matches_the_placement_by_hash() -> None:
    # Uneven loads by shard key, from a data file of the benchmarks.
    loads = read_loads("mergify_like.csv")
    capacities = equal_capacities(executor_count=10)
    load_by_executor = dict.fromkeys(capacities, 0.0)
    for key, executor in hash_place(loads, list(capacities)).items():
        load_by_executor[executor] += loads[key]

    baseline = compute_hash_baseline([ShardLoads.of(list(loads), list(loads.values()))], capacities)

    assert baseline.modulo.hottest_utilisation == pytest.approx(max(load_by_executor.values()))
    assert baseline.ring.total == baseline.modulo.total == pytest.approx(sum(loads.values()))
    assert baseline.ring != baseline.modulo


def test_a_ring_is_somewhat_uneven_even_with_equal_loads() -> None:
    baseline = compute_hash_baseline([shards_of_load_1(3_000)], dict.fromkeys("abcde", 1.0))
    assert 0.0 < baseline.ring.spread < 0.3


def test_the_hash_baseline_runs_in_small_slices() -> None:
    """Building a ring of 1,000 executors at once would block the event loop for 0.1 s."""
    slices = hash_baseline_incrementally(
        [shards_of_load_1(2_000)], equal_capacities(executor_count=200)
    )
    # Each slice yields an estimate of its work, in units of which hashing one key takes 20.
    work_by_slice = list(slices)
    work_to_hash_100_keys = 100 * 20
    assert max(work_by_slice) <= work_to_hash_100_keys
    # The ring is stored in one bucket for each value of a hash's first byte. Sorting a bucket takes
    # a slice of its own, and so does freeing it.
    bucket_count = 256
    assert len(work_by_slice) > 2 * bucket_count


def test_the_ring_in_buckets_matches_a_plain_sorted_ring() -> None:
    """With only two executors, many buckets are empty, and a key can wrap past the last point."""
    executor_by_point = {}
    for executor in ("a", "b"):
        for number in range(RING_POINTS):
            executor_by_point[blake2s(f"{executor}#{number}".encode()).digest()] = executor
    points = sorted(executor_by_point)
    shards = shards_of_load_1(500)
    shard_counts = Counter()
    for key in shards.keys:
        next_index = bisect_right(points, blake2s(key.encode()).digest()) % len(points)
        shard_counts[executor_by_point[points[next_index]]] += 1

    ring = compute_hash_baseline([shards], capacities={"a": 1.0, "b": 1.0}).ring

    assert ring.hottest_utilisation == max(shard_counts.values())
    assert ring.coldest_utilisation == min(shard_counts.values())


def test_the_baseline_is_empty_without_executors() -> None:
    assert compute_hash_baseline([shards_of_load_1(1)], capacities={}).modulo.total == 0.0
