"""The fleet sizes and durations of the capacity benchmark, for the full run and for `--quick`.

The part `rest` measures the nodes' CPU use while executors keep their shards and nothing moves.
`default` and `largest` add executors until the cluster refuses more, and then time the recovery
from failures.

Real executors use the kit. Simulated ones only send the same requests, so that thousands fit on one
core. They start in groups, each in its own child process.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final


@dataclass(frozen=True, slots=True)
class Sizes:
    """The defaults are those of the full run."""

    rounds: int = 3
    """How often a measurement is repeated. The table shows the median and the range."""
    real_executor_count: int = 500
    """The number of real executors in `rest`."""
    executors_per_group: int = 2_000
    """Simulated executors per group. `rest` runs one group."""
    group_count: int = 5
    """The number of groups that `largest` tries to start."""
    join_spread_s: float = 20.0
    """The time over which one group joins. Faster joins overload nodes that share two cores."""
    settle_s: float = 12.0
    """The wait before `rest` measures. For 10 s after an executor's shards change, all its
    heartbeats include load reports, which costs more than the steady state."""
    cpu_window_s: float = 5.0
    """The length of one CPU measurement with the default policy. It spans one balancing pass."""
    policy_overrides: Mapping[str, float] = field(default_factory=dict)
    """Policy fields that override those of every namespace in the run."""


QUICK: Final = Sizes(
    rounds=1,
    real_executor_count=10,
    executors_per_group=50,
    group_count=2,
    join_spread_s=0.5,
    settle_s=0.0,
    cpu_window_s=0.5,
    policy_overrides={"lease_ttl_s": 3.0, "heartbeat_interval_s": 0.5},
)
