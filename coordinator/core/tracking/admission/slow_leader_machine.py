"""Tells a leader whose machine has become slow from one that has too much work.

Both are late. But the first uses less CPU time than it did before, and the second more. Only the
first gains from an election, because a successor gets the same work.
"""

from collections import deque
from typing import Final

from coordinator.core.planner.whatif import median

SAMPLE_S: Final = 1.0
LAG_S: Final = 0.1
"""The lag of the event loop from which a sample is late. A slow disk causes at most half of it."""
HEARTBEAT_WAIT_S: Final = 0.5
CPU_RATIO: Final = 0.75
"""A late sample is starved if it has less than this part of the usual CPU time."""
STARVED_SAMPLES: Final = 3
"""More than one pause can cause, and few enough to leave most of a lease."""
USUAL_SAMPLES_MIN: Final = 5
USUAL_SAMPLES_MAX: Final = 60


class Starvation:
    """The CPU time that a leader has had in its term. `cpu_s` is always a running total."""

    def __init__(self, cpu_s: float, now: float) -> None:
        self._sampled_at, self._cpu_s = now, cpu_s
        self._lag_s = self._heartbeat_wait_s = 0.0
        self._usual: deque[float] = deque(maxlen=USUAL_SAMPLES_MAX)
        """The cores used in the latest samples that were not late."""
        self._starved_samples = 0
        self.cores = 0.0
        """The cores used in the latest sample."""

    @property
    def usual_cores(self) -> float:
        """What the leader uses while it keeps up, or 0 if that is not known yet."""
        return median(self._usual) if len(self._usual) >= USUAL_SAMPLES_MIN else 0.0

    def observe(self, lag_s: float, heartbeat_wait_s: float, cpu_s: float, now: float) -> bool:
        """Record a tick of the event loop, and return whether another node should lead."""
        self._lag_s = max(self._lag_s, lag_s)
        self._heartbeat_wait_s = max(self._heartbeat_wait_s, heartbeat_wait_s)
        if now - self._sampled_at >= SAMPLE_S:
            self._end_sample(cpu_s, now)
        is_lasting = self._starved_samples >= STARVED_SAMPLES
        return is_lasting and self._heartbeat_wait_s >= HEARTBEAT_WAIT_S

    def _end_sample(self, cpu_s: float, now: float) -> None:
        self.cores = (cpu_s - self._cpu_s) / (now - self._sampled_at)
        is_late = self._lag_s >= LAG_S
        if is_late and self.cores < CPU_RATIO * self.usual_cores:
            self._starved_samples += 1
        else:
            self._starved_samples, self._heartbeat_wait_s = 0, 0.0
        if not is_late:
            self._usual.append(self.cores)
        self._sampled_at, self._cpu_s, self._lag_s = now, cpu_s, 0.0
