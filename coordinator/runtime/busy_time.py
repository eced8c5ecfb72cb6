"""Measures how long the calling thread has had work to do."""

import time
from pathlib import Path
from typing import Final

_SCHEDULER_STATS: Final = Path("/proc/thread-self/schedstat")


def busy_s() -> float:
    """Return the thread's CPU seconds, plus on Linux its seconds of waiting for a CPU.

    A thread that shares its core or is throttled has no time to spare long before it uses a core.
    """
    try:
        waited_ns = int(_SCHEDULER_STATS.read_bytes().split()[1])
    except OSError:
        waited_ns = 0
    return time.thread_time() + waited_ns / 1e9
