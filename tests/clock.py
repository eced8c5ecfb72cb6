"""A clock for nodes that share the test's event loop."""

import threading
import time

from coordinator.runtime.clock import SystemClock

MAX_STEP_S = 0.05
"""The most that the clock advances between two readings. It exceeds the Raft tick of 30 ms, so the
clock of an idle node keeps real time."""


class StallFreeClock(SystemClock):
    """Real time without the periods in which the loop was blocked or had no CPU.

    Such a stall stops all nodes at once. On the system clock, the leader would take it for the loss
    of its followers and step down.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._now = self._read_at = time.monotonic()

    def monotonic(self) -> float:
        with self._lock:
            before, self._read_at = self._read_at, time.monotonic()
            self._now += min(self._read_at - before, MAX_STEP_S)
            return self._now
