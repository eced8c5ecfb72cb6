"""Keeps the last report of each executor's own health check."""

from collections.abc import Container
from math import inf
from typing import NamedTuple

from coordinator.core.health.verdict import Evidence
from coordinator.core.model.reports import HealthReport
from coordinator.core.tracking.failures.store_reports import to_evidence, working_since
from coordinator.core.tracking.heartbeat import Heartbeat


class _Received(NamedTuple):
    report: HealthReport
    at: float
    works_since: float


class HealthTracker:
    """One namespace's executors whose heartbeats have `health`."""

    def __init__(self) -> None:
        self._last: dict[str, _Received] = {}
        self.failing: dict[str, HealthReport] = {}
        """The executors whose check fails now."""
        self.never_passed: set[str] = set()
        """The executors whose check has no result yet, or has only failed."""
        self.is_decision_due = False
        """Whether `never_passed` has changed. The next step could give such an executor shards."""

    def record(self, heartbeat: Heartbeat) -> None:
        """Replace the executor's report."""
        name, report, at = heartbeat.executor, heartbeat.health, heartbeat.received_at
        previous = self._last.get(name)
        if report is None:
            # A first heartbeat cannot have the field, so it does not show that the check is gone.
            if previous is not None and not heartbeat.joining:
                self.forget(name)
            return
        since = inf if previous is None else previous.works_since
        since = working_since(report.worked_s, report.failing_s, at, since)
        self._last[name] = _Received(report, at, since)
        if report.failing_s is None:
            self.failing.pop(name, None)
        else:
            self.failing[name] = report
        if (report.worked_s is None) != (name in self.never_passed):
            self.never_passed ^= {name}
            self.is_decision_due = True

    def forget(self, executor: str) -> None:
        """Drop the executor's report."""
        self._last.pop(executor, None)
        self.failing.pop(executor, None)
        self.never_passed.discard(executor)

    def of(self, executor: str) -> HealthReport | None:
        """The executor's last report."""
        last = self._last.get(executor)
        return None if last is None else last.report

    def error(self, executor: str) -> str:
        """The last error of the executor's check; empty unless it fails now."""
        report = self.failing.get(executor)
        return "" if report is None else report.error

    def evidence(self, among: Container[str]) -> dict[str, Evidence]:
        """What these executors report about their checks."""
        return {
            name: to_evidence(report.worked_s, report.failing_s, at, works_since)
            for name, (report, at, works_since) in self._last.items()
            if name in among
        }
