"""Keeps the last report of each executor's own health check."""

from collections.abc import Container
from math import inf
from typing import Final, NamedTuple

from coordinator.core.failures.health.verdict import Evidence
from coordinator.core.failures.trackers.evidence import GRACE_S, to_evidence, working_since
from coordinator.core.model.reports import HealthReport
from coordinator.core.tracking.heartbeat import Heartbeat

PASSING_PER_FAILING: Final = 4.0
"""A check must pass for so many times as long as it has failed, before balancing uses its executor
again. A fixed wait would either miss a check that flaps slowly, or keep an executor empty whose
check fails one call now and then."""

PASSING_MAX_S: Final = PASSING_PER_FAILING * GRACE_S
"""The longest such wait."""


class _Received(NamedTuple):
    report: HealthReport
    at: float
    works_since: float


class HealthCheckTracker:
    """One namespace's executors whose heartbeats have `health`."""

    def __init__(self) -> None:
        self._last: dict[str, _Received] = {}
        self.failing: dict[str, HealthReport] = {}
        """The executors whose check fails now."""
        self.never_passed: set[str] = set()
        """The executors whose check has no result yet, or has only failed."""
        self.is_decision_due = False
        """Whether `never_passed` has changed. The next step could give such an executor shards."""
        self.untried_in_service: set[str] = set()
        """Those of `never_passed` that could get shards at the last step."""
        self._reliable_at: dict[str, float] = {}

    def record(self, heartbeat: Heartbeat) -> None:
        """Replace the executor's report."""
        name, report, at = heartbeat.executor, heartbeat.body.health, heartbeat.received_at
        previous = self._last.get(name)
        if report is None:
            # A first heartbeat cannot have the field, so it does not show that the check is gone.
            if previous is not None and not heartbeat.body.joining:
                self.forget(name)
            return
        if previous is not None and name in self.failing and name not in self.never_passed:
            self._record_failure(name, previous.at, at)
        since = inf if previous is None else previous.works_since
        since = working_since(report.worked_s, report.failing_s, at, since)
        self._last[name] = _Received(report, at, since)
        if report.failing_s is None:
            self.failing.pop(name, None)
        else:
            self.failing[name] = report
        if report.worked_s is None and name not in self.never_passed:
            self.never_passed.add(name)
            self.is_decision_due = True
        if report.worked_s is not None and name in self.never_passed:
            self.never_passed.discard(name)
            self.is_decision_due = True

    def _record_failure(self, executor: str, began_at: float, ended_at: float) -> None:
        wait_s = max(0.0, self._reliable_at.get(executor, began_at) - began_at)
        wait_s += PASSING_PER_FAILING * (ended_at - began_at)
        self._reliable_at[executor] = ended_at + min(wait_s, PASSING_MAX_S)

    def unreliable(self, now: float) -> set[str]:
        """The executors whose check does not pass, or has failed too recently.

        Shards that fail at once report little load, so these look idle and would attract more.
        """
        recent = {name for name, at in self._reliable_at.items() if now < at}
        return recent | self.failing.keys() | self.never_passed

    def forgive(self, executor: str) -> None:
        """Forget the past failures of an executor that has waited out a cut-off."""
        self._reliable_at.pop(executor, None)

    def forget(self, executor: str) -> None:
        """Drop the executor's report."""
        self._last.pop(executor, None)
        self.failing.pop(executor, None)
        self.never_passed.discard(executor)
        self.forgive(executor)

    def of(self, executor: str) -> HealthReport | None:
        """The executor's last report."""
        last = self._last.get(executor)
        return None if last is None else last.report

    def error(self, executor: str) -> str:
        """The last error of the executor's check; empty unless it fails now."""
        report = self.failing.get(executor)
        return "" if report is None else report.error

    def evidence(self, among: Container[str]) -> dict[str, Evidence]:
        """What these executors report about their checks.

        A new process gets as much time as any other, because it may not have opened its pool yet.
        """
        return {
            name: to_evidence(report.worked_s, report.failing_s, at, since)._replace(
                has_worked=True
            )
            for name, (report, at, since) in self._last.items()
            if name in among
        }
