"""Compares the fresh loads of a full executor with their means, to tell a change from chance.

Its total says little, because it is clipped. But random arrivals rarely multiply the load of one
shard, or that of all light shards, which a full executor still serves completely.
"""

from collections.abc import Mapping, Sequence
from math import sqrt
from typing import Final, NamedTuple

LIGHT_SHARE: Final = 0.1
"""Shards with at most this part of the executor's load are compared only as a group."""

SPARSE_RATIO: Final = 0.5
"""A shard whose mean is below this part of the noise has at most about one job in a sample."""

GROUP_CHANCE_RATIO: Final = 0.5
"""A group's threshold is this part of a shard's: among many shards, one outlier is likely."""


class Surge(NamedTuple):
    """The largest rise of a load above its mean."""

    size: float
    """The rise of the load's square root, squared, as a part of the total. Chance moves that alike
    for light and heavy shards."""
    key: str
    """Empty for the light shards, whose loads rise together if the executor has become slower."""
    load: float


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


def find_surge(fresh: Mapping[str, float], means: Sequence[float | None]) -> Surge | None:
    """Return None if no load has risen. `means` are in the order of `fresh`."""
    total = sum(fresh.values())
    light_max = LIGHT_SHARE * total
    light_load = light_mean = 0.0
    candidates = []
    for (key, load), mean in zip(fresh.items(), means, strict=True):
        if mean is None:
            continue
        if mean <= light_max:
            light_load += load
            light_mean += mean
        if load > light_max:
            candidates.append((key, load, mean))
    candidates.append(("", light_load, light_mean))
    surges = (
        Surge(_distance(load, mean) / total, key, load)
        for key, load, mean in candidates
        if load > mean
    )
    return max(surges, default=None)


def _distance(load: float, mean: float) -> float:
    return (sqrt(load) - sqrt(mean)) ** 2
