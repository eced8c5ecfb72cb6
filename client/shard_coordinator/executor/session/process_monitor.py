"""Measures process saturation for heartbeats.

CPU use stops rising at its limit, so it is only informational. Event loop lag and backlog
distinguish an overloaded process from a busy one.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable
from typing import Final

from msgspec import UNSET

from shard_coordinator.protocol import ProcessSignals

BacklogCallback = Callable[[], float]

_log: Final = logging.getLogger("client.signals")


class ProcessMonitor:
    """Tracks CPU use, event loop lag and backlog since the last acknowledged heartbeat."""

    def __init__(
        self,
        clock: Callable[[], float],
        backlog: BacklogCallback | None = None,
        cpu_clock: Callable[[], float] = time.process_time,
    ) -> None:
        self._clock: Final = clock
        self._backlog: Final = backlog
        self._cpu_clock: Final = cpu_clock
        self._cpu_s = cpu_clock()
        self._since = clock()
        self._lag_s = 0.0

    def observe_lag(self, lag_s: float) -> None:
        """Record how late a timer fired."""
        self._lag_s = max(self._lag_s, lag_s)

    def read(self, now: float) -> ProcessSignals:
        """Return the measurements of the current window."""
        window_s = now - self._since
        used_s = max(0.0, self._cpu_clock() - self._cpu_s)
        backlog = self._read_backlog()
        return ProcessSignals(
            cpu_cores=used_s / window_s if window_s > 0.0 else UNSET,
            event_loop_lag_s=self._lag_s,
            backlog=UNSET if backlog is None else backlog,
        )

    def acknowledge(self) -> None:
        """Start a new window after a heartbeat was acknowledged."""
        self._cpu_s, self._since, self._lag_s = self._cpu_clock(), self._clock(), 0.0

    def _read_backlog(self) -> float | None:
        """Call the user's `backlog` callback. Return None if it fails or its value is invalid."""
        if self._backlog is None:
            return None
        try:
            waiting = float(self._backlog())
        except (Exception, asyncio.CancelledError):  # noqa: BLE001 - user code
            _log.exception("backlog_failed")
            return None
        return waiting if math.isfinite(waiting) and waiting >= 0.0 else None
