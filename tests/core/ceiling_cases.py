"""Synthetic shards whose load and memory are skewed independently of each other."""

import random

from tests.rig.ceilings import Case


def skewed_case(shards, executors, seed=0):
    """The largest shard needs 0.8 of the mean memory of an executor."""
    rng = random.Random(seed)
    keys = [f"shard-{number}" for number in range(shards)]
    sizes = [round(100 * rng.lognormvariate(0, 1)) for _ in keys[1:]]
    sizes.append(round(0.8 * sum(sizes) / (executors - 0.8)))
    rng.shuffle(sizes)
    loads = {key: rng.lognormvariate(0, 1.2) for key in keys}
    return Case.of(loads, dict(zip(keys, sizes, strict=True)), executors)


def lower_bound(case):
    """The lowest possible `Case.hottest`: the mean or the heaviest shard."""
    return max(1.0, max(case.loads.values()) * len(case.executors) / sum(case.loads.values()))
