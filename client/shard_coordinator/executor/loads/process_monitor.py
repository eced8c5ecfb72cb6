"""Measures process saturation for heartbeats.

The busy ratio says how much time is left. It stops rising at 1, so event loop lag and backlog
distinguish an overloaded process from a busy one.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from msgspec import UNSET, UnsetType

from shard_coordinator.executor.loads.job_slots import JobSlots
from shard_coordinator.executor.loads.recorded_load import RecordedLoad
from shard_coordinator.ownership.participants import Participant
from shard_coordinator.wire.protocol import ProcessSignals

BacklogCallback = Callable[[], float]

_log: Final = logging.getLogger("shard_coordinator.signals")

_BUSY_WINDOW_MIN_S: Final = 1.0  # a heartbeat that is sent early may follow a single block


class _Reading(NamedTuple):
    at: float
    cpu_s: float
    loop_s: float = 0.0
    paused_s: float = 0.0
    slots_s: float = 0.0


class ProcessMonitor:
    """Tracks CPU use, busy time, loop lag and backlog since the last acknowledged heartbeat."""

    def __init__(
        self,
        clock: Callable[[], float],
        backlog: BacklogCallback | None = None,
        cpu_clock: Callable[[], float] = time.process_time,
        recorded: RecordedLoad | None = None,
        paused_s: Callable[[], float] = lambda: 0.0,
        *,
        move_cost_s: float = 0.0,
        participants: Iterable[Participant] = (),
    ) -> None:
        self.move_cost_s: Final = move_cost_s
        self._paused_s: Final = paused_s
        self.recorded: Final = recorded
        self._clock: Final = clock
        self._backlog: Final = backlog
        self._job_backlog: Callable[[], int] = lambda: 0
        self.job_slots: JobSlots | None = None
        self._participants: Final = participants
        self._cpu_clock: Final = cpu_clock
        self._cpu_s = cpu_clock()
        self._since = clock()
        self._lag_s = 0.0
        # The busy ratio covers the time between two readings, and so includes the round trip.
        self._reading = self._acknowledged = self._earlier = _Reading(self._since, self._cpu_s)

    def add_jobs(self, backlog: Callable[[], int], slots: JobSlots | None) -> None:
        """Also report the overdue runs of scheduled jobs, and their slots."""
        self._job_backlog, self.job_slots = backlog, slots

    def observe_lag(self, lag_s: float) -> None:
        """Record how late a timer fired."""
        self._lag_s = max(self._lag_s, lag_s)

    def read(self, now: float) -> ProcessSignals:
        """Return the measurements of the current window."""
        window_s = now - self._since
        used_s = max(0.0, self._cpu_clock() - self._cpu_s)
        backlog = self._read_backlog()
        if overdue := self._job_backlog():
            backlog = (backlog or 0.0) + overdue
        for participant in self._participants:
            if (waiting := participant.backlog()) is not None:
                backlog = (backlog or 0.0) + waiting
        return ProcessSignals(
            cpu_cores=used_s / window_s if window_s > 0.0 else UNSET,
            event_loop_lag_s=self._lag_s,
            backlog=UNSET if backlog is None else backlog,
            busy_ratio=self._read_busy_ratio(now),
            job_slots=self._slot_count(),
        )

    def _slot_count(self) -> int:
        if self.job_slots is not None:
            return self.job_slots.count
        return 0 if self.recorded is None else self.recorded.slot_count

    def acknowledge(self) -> None:
        """Start a new window after a heartbeat was acknowledged."""
        self._cpu_s, self._since, self._lag_s = self._cpu_clock(), self._clock(), 0.0
        if self._reading.at - self._acknowledged.at >= _BUSY_WINDOW_MIN_S:
            self._earlier, self._acknowledged = self._acknowledged, self._reading

    def _read_busy_ratio(self, now: float) -> float | UnsetType:
        if (recorded := self.recorded) is None:
            return UNSET if self.job_slots is None else self.job_slots.busy_ratio()
        recorded.measure(now)
        if recorded.is_simulated:
            return UNSET
        slots_s = 0.0 if recorded.slots is None else recorded.slots.held_s
        end = self._reading = _Reading(
            now, self._cpu_clock(), recorded.loop_busy_s, self._paused_s(), slots_s
        )
        is_short = now - self._acknowledged.at < _BUSY_WINDOW_MIN_S
        start = self._earlier if is_short else self._acknowledged
        window_s = max(now - start.at, _BUSY_WINDOW_MIN_S)
        if recorded.slot_count:  # a lack of CPU shows in the loads
            return min(1.0, (end.slots_s - start.slots_s) / window_s / recorded.slot_count)
        # Tasks cannot use the time for which they are paused for a renewal.
        usable_s = max(window_s - (end.paused_s - start.paused_s), window_s / 2)
        cpu_ratio = recorded.cpu_ratio((end.cpu_s - start.cpu_s) / window_s)
        return min(1.0, max(0.0, (end.loop_s - start.loop_s) / usable_s, cpu_ratio))

    def _read_backlog(self) -> float | None:
        """Call the user's `backlog` callback. Return None if it fails or its value is invalid."""
        if self._backlog is None:
            return None
        try:
            waiting = float(self._backlog())
        except Exception, asyncio.CancelledError:  # noqa: BLE001 - user code
            _log.exception("backlog_failed")
            return None
        return waiting if math.isfinite(waiting) and waiting >= 0.0 else None
