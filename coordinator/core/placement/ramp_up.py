"""Limits how fast newly joined executors are filled with shards."""

from collections.abc import Iterable
from dataclasses import dataclass
from math import ceil
from typing import NamedTuple

from coordinator.core.model.policy import Policy
from coordinator.core.planner import PlanExecutor, RampAllowance
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState

_DEFAULT_RAMP_RATIO = Policy().join_ramp_ratio

_ROUNDING = 1.0 + 1e-9
"""Allows for rounding error in the smoothed value of a constant load."""


class FillLimit(NamedTuple):
    """The most that a newly joined executor may hold at this point of its ramp-up."""

    share: float
    """The allowed fraction of its fair share."""
    shards: int = 0
    """Shards allowed regardless of their load: one per ramp-up window."""


def fill_limits(namespace: NamespaceState, soft: SoftState, now: float) -> dict[str, FillLimit]:
    """Return the current limit of each newly joined executor.

    There are no limits unless the policy changes `join_ramp_ratio` or the budget caps all moves.
    """
    policy = namespace.info.policy
    if policy.join_ramp_ratio == _DEFAULT_RAMP_RATIO and not policy.balancer.budget_caps_all:
        return {}
    ratio, window_s = policy.join_ramp_ratio, policy.balancer.budget_window_s
    result: dict[str, FillLimit] = {}
    for name, arrived_at in soft.rollout.arrivals.items():
        if arrived_at is not None and (now - arrived_at) * ratio < window_s:
            windows = int((now - arrived_at) // window_s) + 1
            result[name[0]] = FillLimit(ratio * windows, windows)
    return result


@dataclass(frozen=True, slots=True)
class FairShare:
    """The load and shard count per unit of capacity in a perfectly balanced fleet."""

    load: float
    count: float

    @classmethod
    def of(cls, load: float, count: int, executors: Iterable[PlanExecutor]) -> FairShare:
        """Divide a total load and shard count by the capacity of the open executors."""
        room = sum(executor.capacity for executor in executors if executor.is_open)
        return cls(load / room, count / room) if room > 0.0 else cls(0.0, 0.0)

    def ramp(
        self, executor: PlanExecutor, limit: FillLimit, load: float, count: int
    ) -> RampAllowance:
        """How much more an executor that has `load` in `count` shards may receive."""
        return RampAllowance(
            load=self.load * executor.capacity * limit.share * _ROUNDING - load,
            count=ceil(self.count * executor.capacity * limit.share) - count,
            at_least=limit.shards - count,
        )
