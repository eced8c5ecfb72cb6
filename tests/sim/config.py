"""The random parameters of a consensus simulation, in which Raft nodes run under faults.

`consensus.py` builds the cluster and the faults of each run from them. They come from a generator
of their own, so they depend only on the seed. Changing the order of the draws, or the text that
seeds the generator, would change what every seed does.
"""

import random
from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True)
class SimConfig:
    """The random parameters of one seed."""

    delay_s: tuple[float, float]
    """The range of a message's network delay."""
    batch_bytes: int
    """The size of one Raft append."""
    chunk_bytes: int
    """The size of one snapshot chunk."""
    compaction_entries: int
    """How many log entries cause a snapshot."""
    size: int
    """The number of machines."""
    fault_every_s: tuple[float, float]
    """The range of the time between two faults."""
    burst_size_max: int
    """The maximum number of commands that a client sends at once."""
    may_wipe_nodes: bool
    """Whether a node may lose its state."""
    may_lose_majority: bool
    """Whether, without disks, all nodes but one may lose their state at once. Committed entries may
    then be lost, but only if no surviving node has them."""
    has_disks: bool
    """Whether nodes keep their Raft state across a restart."""
    skew: float
    """The maximum error of a node's clock rate."""
    stray_ratio: float = 0.0
    """The fraction of messages that arrive again later, which TCP would not allow."""
    founders: int | None = None
    """If the members change, how many of the machines form the cluster at first."""


def draw_config(seed: int) -> SimConfig:
    """Draw the parameters of a seed. A value listed twice is twice as likely."""
    rng = random.Random(f"mix {seed}")
    config = SimConfig(
        delay_s=rng.choice([(0.0002, 0.002), (0.001, 0.02), (0.001, 0.02), (0.001, 0.15)]),
        # All exceed the largest entry, as in production, so the Raft library never splits one.
        batch_bytes=rng.choice([800, 800, 1600, 65_536]),
        chunk_bytes=rng.choice([64, 256, 2048]),
        compaction_entries=rng.choice([10, 40, 40, 150, 100_000]),
        size=rng.choice([3] * 7 + [5] * 3),
        fault_every_s=rng.choice([(0.1, 0.6), (0.3, 1.5), (0.3, 1.5)]),
        burst_size_max=rng.choice([3, 20, 40]),
        may_wipe_nodes=rng.random() < 0.7,
        may_lose_majority=rng.random() < 0.4,
        has_disks=rng.random() < 0.5,
        skew=rng.choice([0.0, 0.01, 0.01, 0.1]),
    )
    # A repeated message could be miscounted towards a majority. With five nodes such a majority
    # does not need all the other nodes, so these messages expose more bugs.
    stray_ratios_by_size = {3: (0.0, 0.0, 0.02), 5: (0.0, 0.15, 0.15)}
    config = replace(config, stray_ratio=rng.choice(stray_ratios_by_size[config.size]))
    # Most seeds with disks also add and remove members.
    if config.has_disks and rng.random() < 0.6:
        return replace(config, size=5, founders=rng.choice([1, 3, 3, 5]), fault_every_s=(0.1, 0.6))
    return config
