"""Virtual time: a seeded event queue, independent of nodes and networks.

The consensus and system simulations schedule everything on one `World`, so a seed repeats a run
exactly.
"""

import heapq
import random
from collections.abc import Callable

READING_S = 2e-5
"""Each clock read advances time by this much, so that loops polling the clock terminate."""


class World:
    """The clock, scheduler and random generator of one whole simulation. `now` never goes back."""

    def __init__(self, seed: str) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self._heap: list[tuple[float, int, Callable[..., None], tuple[object, ...]]] = []
        self._call_count = 0

    def read_clock(self) -> float:
        """Read the time for a node, advancing it by `READING_S`."""
        self.now += READING_S
        return self.now

    def clock(self, rate: float, offset_s: float) -> Callable[[], float]:
        """Return a clock with its own offset and rate."""
        return lambda: offset_s + rate * self.read_clock()

    def call_at(self, when_s: float, call: Callable[..., None], *args: object) -> None:
        """Schedule a call at this time, or now if it has passed. Ties run in insertion order."""
        self._call_count += 1
        heapq.heappush(self._heap, (when_s, self._call_count, call, args))

    def call_after(self, delay_s: float, call: Callable[..., None], *args: object) -> None:
        """Schedule a call after a delay."""
        self.call_at(self.now + delay_s, call, *args)

    def run_until(self, end_s: float, stop_when: Callable[[], bool] = lambda: False) -> None:
        """Run events until the time is `end_s`, or stop early once `stop_when` is true."""
        while self._heap and self._heap[0][0] <= end_s and not stop_when():
            when_s, _, call, args = heapq.heappop(self._heap)
            self.now = max(self.now, when_s)
            call(*args)
        if not stop_when():
            self.now = max(self.now, end_s)

    def run_for(self, seconds: float, stop_when: Callable[[], bool] = lambda: False) -> None:
        """Run events for this long, or stop early once `stop_when` is true."""
        self.run_until(self.now + seconds, stop_when)
