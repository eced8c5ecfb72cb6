"""Compares the fresh loads of a full executor with their means, to tell a change from chance.

Its total says little, because it is clipped. But random arrivals rarely multiply the load of one
shard, or that of all light shards, which a full executor still serves completely.
"""

from collections.abc import Mapping, Sequence
from math import sqrt
from typing import Final, NamedTuple

SPARSE_RATIO: Final = 0.5
"""A shard whose mean is below this part of the noise has at most about one job in a sample."""

GROUP_CHANCE_RATIO: Final = 0.5
"""A group's threshold is this part of a shard's: among many shards, one outlier is likely."""


class Changes(NamedTuple):
    """The loads that a sample shows better than the means do, by key."""

    own: dict[str, float]
    """The fresh loads of the shards that have enough jobs, or that have surged."""
    together: dict[str, float]
    """If the other shards have risen as a group, their means times that rise."""


def find_changes(
    fresh: Mapping[str, float], means: Sequence[float | None], chance: float
) -> Changes:
    """`chance` is the largest size of a surge that random arrivals explain.

    A few seconds show only which of many light shards happened to have a job. Moving those would
    shed a fraction of what their fresh loads promise.
    """
    noise = chance * sum(fresh.values())
    own, others, others_load = {}, {}, 0.0
    for (key, load), mean in zip(fresh.items(), means, strict=True):
        if mean is None or mean >= SPARSE_RATIO * noise or _distance(load, mean) >= noise:
            own[key] = load
        else:
            others[key] = mean
            others_load += load
    mean = sum(others.values())
    if not 0.0 < mean < others_load or _distance(others_load, mean) < GROUP_CHANCE_RATIO * noise:
        return Changes(own, {})
    return Changes(own, {key: load * others_load / mean for key, load in others.items()})


def _distance(load: float, mean: float) -> float:
    return (sqrt(load) - sqrt(mean)) ** 2
