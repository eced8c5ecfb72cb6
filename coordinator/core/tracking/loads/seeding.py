"""Adds loads from an import or a backup to the leader's measurements."""

from collections.abc import Sequence
from math import exp
from typing import Final

from coordinator.core.model.load_checkpoint import LoadEntry
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.loads.tracker import LoadTracker

ESTIMATE_WEIGHT: Final = 2.0**-40
"""The weight of a load without history. The first report replaces it, so a load in the wrong unit
does no lasting harm."""


def seed_loads(
    namespace: NamespaceState,
    loads: LoadTracker,
    entries: Sequence[LoadEntry],
    now: float,
    age_s: float,
) -> None:
    """Merge in loads that are `age_s` old, unless more is known already. Can be repeated."""
    faded = exp(-age_s / loads.horizon_s)
    known = {key: weight for key, _, weight in loads.entries([key for key, _, _ in entries])}
    merged: list[LoadEntry] = []
    for key, load, saved_weight in entries:
        weight, shard = max(ESTIMATE_WEIGHT, saved_weight * faded), namespace.shards.get(key)
        if shard is None or shard.epoch == 0:  # It never ran, so this replaces an earlier import.
            loads.forget(key)
        elif known.get(key, 0.0) >= weight:
            continue
        merged.append((key, load, weight))
    loads.restore(merged, now)
