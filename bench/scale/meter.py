"""Measures event loop stalls from inside the loop.

A stall is a timer's delay, capped at the CPU time that the loop's thread used meanwhile. Wall time
alone would include other processes, and CPU time alone would include work done before the timer was
due.
"""

import asyncio
import time
from typing import Final

PROBE_EVERY_S: Final = 0.002


async def probe() -> tuple[float, float]:
    """Return a timer's wall-clock delay and the part that was a stall, in milliseconds."""
    wall_s, cpu_s = time.perf_counter(), time.thread_time()
    await asyncio.sleep(PROBE_EVERY_S)
    late_s = max(0.0, time.perf_counter() - wall_s - PROBE_EVERY_S)
    return late_s * 1e3, min(late_s, time.thread_time() - cpu_s) * 1e3
