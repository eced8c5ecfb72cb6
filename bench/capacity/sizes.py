"""The fleet sizes and durations of the full and the quick run."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final


@dataclass(frozen=True, slots=True)
class Sizes:
    """The defaults are those of the full run."""

    rounds: int = 3
    kit_executors: int = 500
    """The number of executors that use the real `shard_coordinator.Executor`."""
    group_size: int = 2_000
    """Simulated executors per driver process."""
    group_count: int = 5
    """The largest fleet has this many groups."""
    join_s: float = 20.0
    """The time over which one group joins. Faster joins overload nodes that share two cores."""
    settle_s: float = 12.0
    """The wait before measuring. For 10 s after a change, every heartbeat includes the loads."""
    cpu_window_s: float = 5.0
    """The length of one CPU measurement with the default policy. It spans one balancing pass."""
    policy: Mapping[str, float] = field(default_factory=dict)
    """Overrides for every policy."""


QUICK: Final = Sizes(
    rounds=1,
    kit_executors=10,
    group_size=50,
    group_count=2,
    join_s=0.5,
    settle_s=0.0,
    cpu_window_s=0.5,
    policy={"lease_ttl_s": 3.0, "heartbeat_interval_s": 0.5},
)
