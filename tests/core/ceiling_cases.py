"""A synthetic workload for the tests of memory ceilings (limits on an executor's shard memory).

A `CeilingCase` holds each shard's load and memory, the executors and their ceiling.
"""

import random

from tests.rig.ceilings import CeilingCase


def skewed_ceiling_case(shards: int, executors: int, seed: int = 0) -> CeilingCase:
    """Return a case whose loads and memory sizes are log-normal and independent.

    One shard needs 0.8 of the mean memory per executor, which makes it hard to place. The ceiling
    is 1.25 times that mean.
    """
    rng = random.Random(seed)
    keys = [f"shard-{number}" for number in range(shards)]
    sizes = [round(100 * rng.lognormvariate(0, 1)) for _ in keys[1:]]
    # Solves size = 0.8 * (sum of the others + size) / executors.
    sizes.append(round(0.8 * sum(sizes) / (executors - 0.8)))
    rng.shuffle(sizes)
    loads = {key: rng.lognormvariate(0, 1.2) for key in keys}
    return CeilingCase.with_derived_ceiling(loads, dict(zip(keys, sizes, strict=True)), executors)


def best_hottest_to_mean(case: CeilingCase) -> float:
    """Return a lower bound on the hottest executor's load, as a multiple of the mean.

    The hottest executor carries at least the mean, and at least the heaviest shard.
    """
    return max(1.0, max(case.loads.values()) * len(case.executors) / sum(case.loads.values()))
