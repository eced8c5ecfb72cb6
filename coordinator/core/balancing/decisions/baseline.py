"""Measures the balance that static hashing would give, for comparison.

This takes longer than a pass, so it runs in slices between passes.
"""

from collections.abc import Iterator
from typing import Final

from coordinator.core.planner import (
    HashBaseline,
    Incremental,
    ShardLoads,
    hash_baseline_incrementally,
)
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

INTERVAL_MIN_S: Final = 60.0
"""The shortest time between measurements."""

SHARDS_PER_S: Final = 1_700
"""The average hashing rate, which sets the time between measurements: ten minutes for a million
shards. At 3 us per key, this uses 0.5 % of a core."""

EXECUTORS_MAX: Final = 2_000
"""A larger fleet gets no measurement. The ring of 10,000 executors has a million points, and each
new leader would build it while the whole fleet reconnects."""

_BATCH_SHARDS: Final = 500


def start_baseline(namespace: NamespaceState, soft: SoftState, now: float) -> None:
    """Start a measurement if one is due and any load is known."""
    interval_s = max(INTERVAL_MIN_S, len(namespace.shards) / SHARDS_PER_S)
    if len(namespace.executors) > EXECUTORS_MAX:
        soft.samples.baseline = None
    elif len(soft.loads) and now - soft.samples.baseline_at >= interval_s:
        soft.samples.running_baseline = _measure(namespace, soft, now)
        soft.samples.baseline_at = now


def _measure(namespace: NamespaceState, soft: SoftState, now: float) -> Incremental[HashBaseline]:
    """Hash every owned shard onto the open executors.

    A shard that moves meanwhile may count twice or not at all, which barely affects the result.
    """
    silent = soft.leases.silent(namespace.info.policy.lease_ttl_s, now)
    capacities = {
        record.id: record.profile.capacity
        for record in namespace.executors.values()
        if namespace.accepts(record) and record.id not in silent
    }
    return hash_baseline_incrementally(_shard_loads(namespace, soft), capacities)


def _shard_loads(namespace: NamespaceState, soft: SoftState) -> Iterator[ShardLoads]:
    mean = soft.loads.mean()
    for executor in sorted(namespace.executors):
        keys = list(namespace.owned(executor))
        for start in range(0, len(keys), _BATCH_SHARDS):
            batch = keys[start : start + _BATCH_SHARDS]
            result = soft.loads.loads_of(batch)
            yield ShardLoads(batch, [mean if load is None else load for load in result])
