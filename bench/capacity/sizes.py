"""The fleet sizes and durations of the full and the quick run."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final


@dataclass(frozen=True, slots=True)
class Sizes:
    """The defaults are those of the full run."""

    rounds: int = 3
    kit: int = 500
    """Executors built on the kit."""
    group: int = 2_000
    """Simulated executors per driver process."""
    groups: int = 5
    """The largest fleet has this many groups."""
    join_s: float = 20.0
    """The time over which one group joins. Faster joins overload nodes that share two cores."""
    settle_s: float = 12.0
    """After a change, executors report their loads with every heartbeat for 10 s."""
    window_s: float = 5.0
    """One CPU measurement with the default policy. It includes one balancing pass."""
    policy: Mapping[str, float] = field(default_factory=dict)
    """Overrides for every policy."""


QUICK: Final = Sizes(
    rounds=1,
    kit=10,
    group=50,
    groups=2,
    join_s=0.5,
    settle_s=0.0,
    window_s=0.5,
    policy={"lease_ttl_s": 3.0, "heartbeat_interval_s": 0.5},
)
