"""Relates a recorder's measurements to the CPU that the process may use."""

import abc
import math
import os
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from shard_coordinator._support.user_code.anyio_threads import anyio_hook
from shard_coordinator.ownership.load import LoadRecorder
from shard_coordinator.ownership.participants import Participant
from shard_coordinator.wire.protocol import UNDECLARED_CAPACITY

_GIL_CORES_MAX: Final = 1.5  # a process that uses more is not limited by the GIL
_LIMIT_INTERVAL_S: Final = 30.0  # a container can be resized
_LIMIT_BUSY_S: Final = 1.0  # a busy worker reads its limit again after this much work


class SlotCapacity(Participant, abc.ABC):
    """A participant whose slots can replace cores as the unit of the loads and the capacity."""

    count: int
    is_capacity: bool
    held_s: float
    """The total time for which slots were held, as of the last `measure`."""

    @abc.abstractmethod
    def measure(self, cpu_loads: Mapping[str, float], busy_s: float) -> Mapping[str, float]:
        """Return the seconds to charge to each shard. The process was busy for `busy_s`."""


class RecordedLoad:
    """One executor's loads, capacity and busy time. Use it on the executor's event loop."""

    def __init__(
        self,
        recorder: LoadRecorder,
        namespace: str,
        capacity: float,
        cpu_limit: Callable[[], float] | None,
        participants: Iterable[Participant] = (),
    ) -> None:
        self.is_simulated: Final = cpu_limit is None
        self.is_cpu_only = False
        """Whether to report as executors do that measure only CPU time, and know of no limit."""
        self._participants: Final = participants
        self._recorder: Final = recorder
        self._namespace: Final = namespace
        self._declared: Final = capacity
        self._read_limit: Final = cpu_limit
        self._limit, self._limit_read_at = math.inf, -math.inf
        self._limit_read_busy_s = 0.0
        self._loads: Mapping[str, float] = {}
        self._measured_at, self._measured_busy_s = -math.inf, 0.0

    @property
    def capacity(self) -> float:
        """The capacity in the unit of the loads."""
        return float(self.slot_count) or self._cores

    @property
    def slots(self) -> SlotCapacity | None:
        """The participant that has slots, if any."""
        return next((one for one in self._participants if isinstance(one, SlotCapacity)), None)

    @property
    def slot_count(self) -> int:
        """The number of slots if loads are in that unit, or else 0."""
        return self.slots.count if self.slots is not None and self.slots.is_capacity else 0

    @property
    def _cores(self) -> float:
        """The declared capacity, or else one core, or the CPU limit if that is lower."""
        if self._declared is not UNDECLARED_CAPACITY:
            return self._declared
        return 1.0 if self.is_cpu_only else min(1.0, self._limit)

    def cpu_ratio(self, cores: float) -> float:
        """Return a CPU use as a share of the most that the process can use."""
        usable = max(1.0, self._declared)
        if self._declared is UNDECLARED_CAPACITY and cores > _GIL_CORES_MAX:
            usable = os.cpu_count() or cores
        return cores / min(usable, self._limit)

    @property
    def loop_busy_s(self) -> float:
        """The event loop's total busy time, as of the last `measure`."""
        return self._recorder._loop_busy_s  # noqa: SLF001 - part of the kit

    def measure(self, now: float) -> None:
        """Read the recorder. Call `take` before the next call."""
        anyio_hook.install()  # the program may have imported anyio after the last start
        is_old = now >= self._limit_read_at + _LIMIT_INTERVAL_S
        has_worked = self.loop_busy_s >= self._limit_read_busy_s + _LIMIT_BUSY_S
        if self._read_limit is not None and (is_old or has_worked):
            self._limit_read_busy_s = self.loop_busy_s
            self._limit, self._limit_read_at = self._read_limit(), now
        loop_cores = 0.0 if self.is_cpu_only or self.is_simulated else min(1.0, self._cores)
        self._recorder._loop_cores = loop_cores  # noqa: SLF001
        self._loads = self._recorder.take(self._namespace)
        if self.slots is not None:
            self._loads = self.slots.measure(self._loads, self._busy_s(now))

    def _busy_s(self, now: float) -> float:
        """Return for how long the loads since the last call would fill the process."""
        window_s, loop_s = now - self._measured_at, self.loop_busy_s - self._measured_busy_s
        self._measured_at, self._measured_busy_s = now, self.loop_busy_s
        if not 0.0 < window_s < math.inf:
            return 0.0
        cpu_ratio = self.cpu_ratio(sum(self._loads.values()) / window_s)
        return min(window_s, max(loop_s, cpu_ratio * window_s))

    def take(self) -> Mapping[str, float]:
        """Return and reset the seconds that `measure` has charged to each shard."""
        loads, self._loads = self._loads, {}
        return loads
