"""Adds loads from an import or a backup to the leader's measurements."""

from collections.abc import Sequence
from enum import Enum, auto
from math import exp
from typing import Final

from coordinator.core.model.load_checkpoint import LoadEntry
from coordinator.core.model.shard import Shard
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.loads.tracker import LoadTracker

ESTIMATE_WEIGHT: Final = 2.0**-40
"""The weight of a load without history. The first report replaces it, so a load in the wrong unit
does no lasting harm."""


class _Outcome(Enum):
    """What a saved load does to the load that the leader has for the shard."""

    REPLACE = auto()  # the shard never ran, so the leader's load is at most an earlier import
    SKIP = auto()  # the leader's load has at least as much history
    MERGE = auto()  # the saved load counts as history before the leader's measurements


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
    accepted: list[LoadEntry] = []
    for key, load, saved_weight in entries:
        weight = max(ESTIMATE_WEIGHT, saved_weight * faded)
        outcome = _outcome(namespace.shards.get(key), known.get(key, 0.0), weight)
        if outcome is _Outcome.REPLACE:
            loads.forget(key)
        if outcome is not _Outcome.SKIP:
            accepted.append((key, load, weight))
    loads.restore(accepted, now)


def _outcome(shard: Shard | None, known_weight: float, saved_weight: float) -> _Outcome:
    if shard is None or shard.epoch == 0:
        return _Outcome.REPLACE
    return _Outcome.SKIP if known_weight >= saved_weight else _Outcome.MERGE
