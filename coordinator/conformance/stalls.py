"""Measures the stalls of the check's own process, which suggest that the executor stalled too."""

import asyncio
import time
from collections import deque
from typing import Final

_TICK_S: Final = 0.02
_NOTED_S: Final = 0.05


class Stalls:
    """The recent times at which the event loop was late."""

    def __init__(self) -> None:
        self._stalls: deque[tuple[float, float]] = deque(maxlen=10_000)

    async def watch(self) -> None:
        """Measure until cancelled."""
        while True:
            due_at = time.monotonic() + _TICK_S
            await asyncio.sleep(_TICK_S)
            if (now := time.monotonic()) - due_at > _NOTED_S:
                self._stalls.append((due_at, now))

    def longest_s(self, begin: float, end: float) -> float:
        """Return the length of the longest stall that touched this period."""
        lengths = (last - first for first, last in self._stalls if first <= end and last >= begin)
        return max(lengths, default=0.0)
