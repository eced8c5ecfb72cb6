"""Measures event loop stalls from inside the loop.

A stall is a timer's delay, capped at the CPU time that the loop's thread used meanwhile. Wall time
alone would include other processes, and CPU time alone would include work done before the timer was
due.
"""

import asyncio
import resource
import time
from dataclasses import dataclass
from typing import Final

from tests.rig.results import percentile

LOOK_EVERY_S: Final = 0.002


@dataclass(frozen=True, slots=True)
class Lag:
    """Lag since the previous read, in milliseconds."""

    stall_max_ms: float
    stall_p99_ms: float
    wall_max_ms: float
    wall_p99_ms: float
    looks: int


async def look() -> tuple[float, float]:
    """Return a timer's wall-clock delay and the part that was a stall, in milliseconds."""
    wall_s, cpu_s = time.perf_counter(), time.thread_time()
    await asyncio.sleep(LOOK_EVERY_S)
    late_s = max(0.0, time.perf_counter() - wall_s - LOOK_EVERY_S)
    return late_s * 1e3, min(late_s, time.thread_time() - cpu_s) * 1e3


class Meter:
    """Samples event loop lag continuously."""

    def __init__(self) -> None:
        self._stalls: list[float] = []
        self._walls: list[float] = []

    async def run(self) -> None:
        """Sample until cancelled."""
        while True:
            late_ms, stall_ms = await look()
            self._walls.append(late_ms)
            self._stalls.append(stall_ms)

    def take(self) -> Lag:
        """Return the statistics and reset them."""
        stalls, walls = sorted(self._stalls), sorted(self._walls)
        self._stalls, self._walls = [], []
        return Lag(
            stall_max_ms=max(stalls, default=0.0),
            stall_p99_ms=percentile(stalls, 0.99) if stalls else 0.0,
            wall_max_ms=max(walls, default=0.0),
            wall_p99_ms=percentile(walls, 0.99) if walls else 0.0,
            looks=len(stalls),
        )


def rss_max_mb() -> float:
    """Return this process's peak resident memory."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
