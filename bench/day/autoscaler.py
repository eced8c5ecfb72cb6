"""Plays a day under a model of configs/kubernetes/scaled-object.yaml, on the real controller."""

from collections import deque
from math import ceil, fsum
from typing import Final

from bench.day.ours import DayFleet, make_policy
from bench.day.recording import Recording
from bench.day.score import Score
from coordinator.core.model.policy import BalancerPolicy
from coordinator.core.queries.pools import executors_needed

HIGH_MARK: Final = 0.75
POLL_S: Final = 30
"""The time between the autoscaler's decisions. An added executor joins at the next one."""
TOLERANCE: Final = 0.1
"""Kubernetes ignores a relative difference up to this."""

# The settings of scaled-object.yaml.
THRESHOLD: Final = 0.9
SIZE_MIN, SIZE_MAX = 2, 50
GROWTH_PERCENT, GROWTH_PERIOD_S = 20, 60
SHRINK_PERIOD_S, STABILISATION_S = 120, 600
METRIC_WINDOW_S: Final = 120

CPU_TARGET: Final = HIGH_MARK * THRESHOLD
"""The mean utilisation that the metric would aim for if shards could be divided."""


class Autoscaler:
    """Follows a wanted number of executors at the pace that the settings allow."""

    def __init__(self, size: int, window_s: int) -> None:
        self.size = size
        self._changed_at = 0
        self._recommended: deque[int] = deque(maxlen=ceil(window_s / POLL_S))

    def poll(self, wanted: float, second: int) -> None:
        """Update `size`."""
        recommended = self.size
        if abs(wanted / self.size - 1.0) > TOLERANCE:
            recommended = _allowed_size(wanted)
        self._recommended.append(recommended)
        unchanged_s = second - self._changed_at
        if recommended > self.size and unchanged_s >= GROWTH_PERIOD_S:
            self.size = min(recommended, self.size + ceil(self.size * GROWTH_PERCENT / 100))
            self._changed_at = second
        elif max(self._recommended) < self.size and unchanged_s >= SHRINK_PERIOD_S:
            self.size -= 1
            self._changed_at = second


def _allowed_size(wanted: float) -> int:
    return min(SIZE_MAX, max(SIZE_MIN, ceil(wanted)))


def play_autoscaled(
    day: Recording, heartbeat_s: int, *, by_cpu: bool, window_s: int | None = None
) -> Score:
    """Scale by `executors_needed`, or by mean CPU use. Our balancer places the shards in both.

    `window_s` replaces the file's stabilisation window.
    """
    policy = make_policy(BalancerPolicy(high_mark=HIGH_MARK), heartbeat_s)
    size = _allowed_size(fsum(day.steps[0].values()) / CPU_TARGET)
    scaler = Autoscaler(size, window_s or STABILISATION_S)
    score, fleet = Score(), DayFleet(day.steps[0], policy, scaler.size, has_capacity=True)
    metrics: deque[int] = deque(maxlen=METRIC_WINDOW_S // POLL_S)
    for second in range(0, day.seconds, heartbeat_s):
        fleet.set_loads(day.loads_at(second))
        score.record_demand(second, fleet.demand.values(), scaler.size)
        if second % POLL_S == 0:
            if by_cpu:
                wanted = fsum(min(1.0, demand) for demand in fleet.demand.values()) / CPU_TARGET
            else:
                needed = executors_needed(fleet.namespace, fleet.soft_state, fleet.fleet_totals())
                metrics.append(needed or 0)
                wanted = max(metrics) / THRESHOLD if any(metrics) else scaler.size
            while len(fleet.executors) < scaler.size:
                fleet.grow()
            scaler.poll(wanted, second)
            if len(fleet.executors) > scaler.size:
                fleet.shrink()
        score.record_moves(second, fleet.advance())
    return score
