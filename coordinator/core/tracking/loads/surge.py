"""Compares the fresh loads of a full executor with their means, to tell a change from chance.

Its total says little, because it is clipped. But random arrivals rarely multiply the load of one
shard, or that of all light shards, which a full executor still serves completely.
"""

from collections.abc import Mapping, Sequence
from math import sqrt
from typing import Final, NamedTuple

LIGHT_SHARE: Final = 0.1
"""Shards with at most this part of the executor's load are compared only as a group."""


class Surge(NamedTuple):
    """The largest rise of a load above its mean."""

    size: float
    """The rise of the load's square root, squared, as a part of the total. Chance moves that alike
    for light and heavy shards."""
    key: str
    """Empty for the light shards, whose loads rise together if the executor has become slower."""
    load: float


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
        Surge((sqrt(load) - sqrt(mean)) ** 2 / total, key, load)
        for key, load, mean in candidates
        if load > mean
    )
    return max(surges, default=None)
