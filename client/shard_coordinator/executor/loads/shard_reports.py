"""Adds the list of shards to the heartbeats that need it. The others visit no idle shard."""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from shard_coordinator.executor.loads.report_schedule import (
    Report,
    ReportSchedule,
    is_nearly_full,
)
from shard_coordinator.executor.loads.sampling import LoadSampler
from shard_coordinator.executor.shards.runner import ShardRunner
from shard_coordinator.wire.protocol import Heartbeat


class ShardReports:
    """Collects one executor's loads, and builds its reports."""

    def __init__(
        self,
        runner: ShardRunner,
        sampler: LoadSampler,
        recorded_loads: Callable[[], Mapping[str, float]] | None,
    ) -> None:
        self.schedule: Final = ReportSchedule()
        self._held: Final = runner.held
        self._sampler: Final = sampler
        self._recorded_loads: Final = recorded_loads
        self._unmetered: Final = Counter[str]()  # recorded, and not yet in the shards' meters
        self._built_version = 0
        self._reported_version: int | None = None
        self._built_at = 0.0

    def complete(
        self, heartbeat: Heartbeat, now: float, interval_s: float, *, with_starting: bool
    ) -> tuple[Heartbeat, Report | None]:
        """Return the heartbeat to send, and its report if one is due."""
        if self._recorded_loads is not None:
            self._unmetered.update(self._recorded_loads())
        loads = self._sampler.take()
        if loads is not None or self._may_be_due(heartbeat, now, interval_s):
            full = self._with_shards(heartbeat, loads, now, interval_s)
            if with_starting:
                starting, memory = list(self._held.starting), self._held.memory.copy()
                full = replace(full, starting=starting, memory=memory)
            report = Report.of(full)
            if self.schedule.is_due(report, now, interval_s):
                return full, report
        return replace(heartbeat, connected=[], failing=UNSET), None

    def acknowledge(self, report: Report) -> None:
        """Record that the leader has the report that `complete` last returned."""
        self.schedule.record_sent(report, self._built_at)
        self._reported_version = self._built_version
        self._held.acknowledge()
        self._sampler.acknowledge()

    def _may_be_due(self, heartbeat: Heartbeat, now: float, interval_s: float) -> bool:
        last = self.schedule.current(now, interval_s)
        if last is None or self._held.version != self._reported_version:
            return True
        if heartbeat.failing or heartbeat.connected != last.connected or is_nearly_full(heartbeat):
            return True
        # This total omits loads set by user code. If the last report had any, the totals differ,
        # and the caller builds a full report to compare.
        window_s = now - self._built_at
        if window_s <= 0.0:
            return True
        return not last.covers(self._unmetered.total() / window_s + self._held.estimated_load)

    def _with_shards(
        self, heartbeat: Heartbeat, loads: Mapping[str, float] | None, now: float, interval_s: float
    ) -> Heartbeat:
        self._built_version, self._built_at = self._held.version, now
        if loads is None:
            recorded = None if self._recorded_loads is None else self._unmetered
            held = self._held.report(now, interval_s / 2, recorded)
            self._unmetered.clear()
        else:
            held = self._held.report_given(loads)
        failing = heartbeat.failing
        if failing:  # without the shards of a closed incarnation
            failing = {key: series for key, series in failing.items() if key in held}
        return replace(heartbeat, shards=held, failing=failing)
