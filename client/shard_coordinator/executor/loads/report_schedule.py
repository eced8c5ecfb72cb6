"""Decides which heartbeats list the shards and their loads. The others only renew the lease."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Self

from msgspec import UNSET

from shard_coordinator.wire.protocol import UNDECLARED_CAPACITY, Heartbeat

# A total load that differs from the last report by this fraction is reported at once.
LOAD_CHANGE_RATIO: Final = 0.1
# A change below this fraction of the capacity can wait: an idle process's load is mostly noise.
NOISE_RATIO: Final = 0.01
# Building a report of thousands of shards uses measurable CPU. That use must not count as a load
# change, or each report would cause another.
_NOISE_RATIO_PER_SHARD: Final = 1e-5
_NOISE_RATIO_MAX: Final = 0.05
# From this fraction of its capacity, an executor always reports: a small rise would saturate it.
NEARLY_FULL_RATIO: Final = 0.85


def is_nearly_full(heartbeat: Heartbeat) -> bool:
    """Whether little time is left now. Loads are means since the last report, and may hide that."""
    process = heartbeat.process
    return process is not UNSET and (process.busy_ratio or 0.0) >= NEARLY_FULL_RATIO


@dataclass(frozen=True, slots=True)
class Report:
    """What a heartbeat says about the shards."""

    epochs: Mapping[str, int]
    memory: Mapping[str, int]
    connected: Sequence[str]
    measured: int
    load: float
    needs_attention: bool
    """Whether the leader must follow the executor closely even if nothing changes."""
    noise: float = 0.0
    nearly_full: float = math.inf

    @classmethod
    def of(cls, heartbeat: Heartbeat) -> Self:
        """Summarize a heartbeat that lists its shards."""
        shards = heartbeat.shards or {}
        loads = [held.load for held in shards.values() if held.load is not UNSET]
        capacity = math.inf if heartbeat.capacity is UNDECLARED_CAPACITY else heartbeat.capacity
        report_ratio = min(_NOISE_RATIO_PER_SHARD * len(shards), _NOISE_RATIO_MAX)
        return cls(
            epochs={key: held.epoch for key, held in shards.items()},
            memory=heartbeat.memory,
            connected=heartbeat.connected,
            measured=len(loads),
            load=sum(loads),
            noise=max(NOISE_RATIO, report_ratio) * capacity if capacity < math.inf else 0.0,
            nearly_full=NEARLY_FULL_RATIO * capacity,
            needs_attention=bool(heartbeat.starting or heartbeat.last_held or heartbeat.failing)
            or heartbeat.status != "active"
            or is_nearly_full(heartbeat)
            or sum(loads) >= NEARLY_FULL_RATIO * capacity,
        )

    def repeats(self, last: Self) -> bool:
        """Whether the leader would learn nothing urgent from this report after `last`."""
        return (
            not (self.needs_attention or last.needs_attention)
            and (self.epochs, self.memory, self.connected, self.measured)
            == (last.epochs, last.memory, last.connected, last.measured)
            and last.covers(self.load)
        )

    def covers(self, load: float) -> bool:
        """Whether a total load is close enough to this report's to wait for the next."""
        is_close = abs(load - self.load) <= max(LOAD_CHANGE_RATIO * self.load, self.noise)
        return is_close and load < self.nearly_full


class ReportSchedule:
    """Remembers the last acknowledged report, and how long the leader accepts it as current."""

    def __init__(self) -> None:
        self._last: Report | None = None
        self._sent_at = -math.inf
        self._changed_at = -math.inf
        self._interval_s = 0.0

    def is_due(self, report: Report, now: float, heartbeat_interval_s: float) -> bool:
        """Whether the heartbeat sent at `now` must include the report."""
        last = self.current(now, heartbeat_interval_s)
        return last is None or not report.repeats(last)

    def current(self, now: float, heartbeat_interval_s: float) -> Report | None:
        """Return the last report, or None if another is due even without a change.

        After a change, reports continue for one interval, so that the leader's averages follow it.
        """
        is_due = (
            self._last is None
            or self._last.needs_attention
            or now + heartbeat_interval_s > self._sent_at + self._interval_s
            or now < self._changed_at + self._interval_s
        )
        return None if is_due else self._last

    def record_sent(self, report: Report, sent_at: float) -> None:
        """Record an acknowledged report."""
        if self._last is None or not report.repeats(self._last):
            self._changed_at = sent_at
        self._last, self._sent_at = report, sent_at

    def set_interval(self, interval_s: float) -> None:
        """Set the longest time between reports. With 0, the next heartbeat includes one."""
        self._interval_s = interval_s
