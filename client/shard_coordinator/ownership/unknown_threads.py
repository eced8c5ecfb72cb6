"""Finds how much CPU is used in threads for work that is not traced, such as a native library's.

That is the process's CPU time, less what is *known*. The event loop's thread and the kit's own are
known whole. In a pool's thread, only the measured calls and those of a `WorkForNoShard` are known,
with the pool's overhead for each. Its other calls may be a shard's untraced work.
"""

import time
from typing import Final

from shard_coordinator._support.user_code.thread_cpu import known_threads

_SHARE_MIN: Final = 0.1  # of the process's CPU
_SAMPLE_S: Final = 0.05  # enough CPU time to tell that share


class UnknownThreads:
    """The CPU time that threads use for untraced work."""

    def __init__(self) -> None:
        self.are_busy = False
        """Whether they have lately used a considerable part of the process's CPU."""
        self._taken = self._judged = _read_totals()

    def take(self) -> float:
        """Return their CPU seconds since the last call. Call this on the event loop."""
        totals = process_s, unknown_s = _read_totals()
        if (sample_s := process_s - self._judged[0]) > _SAMPLE_S or sample_s < 0.0:  # or a fork
            self.are_busy = unknown_s - self._judged[1] > sample_s * _SHARE_MIN
            self._judged = totals
        (_, before_s), self._taken = self._taken, totals
        return max(0.0, unknown_s - before_s)


def _read_totals() -> tuple[float, float]:
    """Return the CPU time of the process so far, and that of its unknown threads."""
    known_threads.add_current()
    process_s = time.process_time()
    return process_s, process_s - known_threads.cpu_s
