"""Detects strays: shards that an executor reports without owning them.

A stray may be running twice. Detection only raises an alarm and changes no assignment.

One report proves nothing, because it may have been sent before the shard was released. A second
report, sent after the first one arrived, confirms the stray. An owner is replaced only after it
acknowledged the stop or its lease expired, so the executor is either breaking the protocol or stuck
in its stop.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from coordinator.core.model.reports import HeldShard
from coordinator.core.model.shard import key_error
from coordinator.core.state.namespace import NamespaceState

PATIENCE_INTERVALS: Final = 2.0
"""Heartbeat intervals until a repeated report counts: longer than any heartbeat attempt."""

STRAYS_MAX: Final = 10_000
"""The most strays tracked per namespace. A healthy namespace has none."""


@dataclass(slots=True)
class _Report:
    """When an executor first and last reported a shard that it does not own."""

    epoch: int
    first_at: float
    last_at: float
    is_noted: bool = False


class StrayTracker:
    """The suspected strays of one namespace."""

    def __init__(self) -> None:
        self._reports: dict[str, dict[str, _Report]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._reports.values()))

    def record_report(self, executor: str, strays: Mapping[str, HeldShard], at: float) -> None:
        """Replace the executor's suspected strays with those in its latest report.

        Invalid keys are ignored: no executor can own them, and they would bloat the events.
        """
        before = self._reports.pop(executor, {})
        room = STRAYS_MAX - len(self)
        now: dict[str, _Report] = {}
        for key, held in list(strays.items())[:room]:
            if key_error(key):
                continue
            report = before.get(key)
            if report is None or report.epoch != held.epoch:
                report = _Report(held.epoch, at, at)
            report.last_at = at
            now[key] = report
        if now:
            self._reports[executor] = now

    def repeat_report(self, executor: str, at: float) -> None:
        """Repeat the executor's last report, for a heartbeat without a shard list."""
        for report in self._reports.get(executor, {}).values():
            report.last_at = at

    def forget(self, executor: str) -> None:
        """Drop the reports of a closed or superseded incarnation."""
        self._reports.pop(executor, None)

    def add_pause(self, gap_s: float) -> None:
        """Discount a leader stall, which may have delayed the next reports."""
        for reports in self._reports.values():
            for report in reports.values():
                report.first_at += gap_s
                report.last_at += gap_s

    def confirmed(
        self, namespace: NamespaceState, now: float, *, only_new: bool = False
    ) -> Iterable[tuple[str, str, int]]:
        """Yield (executor, key, epoch) of each confirmed stray, in order.

        Reports older than one lease do not count. `only_new` omits strays that already have an
        event.
        """
        patience_s = PATIENCE_INTERVALS * namespace.info.policy.heartbeat_interval_s
        for executor, reports in sorted(self._reports.items()):
            owned = namespace.owned(executor)
            for key, report in sorted(reports.items()):
                is_proven = report.last_at - report.first_at >= patience_s
                is_live = now - report.last_at <= namespace.info.lease_bound_s
                if (
                    is_proven
                    and is_live
                    and key not in owned
                    and not (only_new and report.is_noted)
                ):
                    yield executor, key, report.epoch

    def mark_reported(self, executor: str, key: str) -> None:
        """Record that this leader has emitted an event for the stray."""
        self._reports[executor][key].is_noted = True
