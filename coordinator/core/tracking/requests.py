"""Keeps each executor's last report of its requests. It is only shown: no decision reads it."""

from coordinator.core.model.reports import RequestsReport
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat


class RequestTracker:
    """The reports of one namespace, each with its time of arrival."""

    def __init__(self) -> None:
        self._reports: dict[str, tuple[RequestsReport, float]] = {}

    def record(self, heartbeat: Heartbeat) -> None:
        """Replace the executor's report."""
        if heartbeat.body.requests is not None:
            self._reports[heartbeat.executor] = heartbeat.body.requests, heartbeat.received_at
        elif self._reports:
            self.forget(heartbeat.executor)

    def forget(self, executor: str) -> None:
        """Drop the report of an incarnation that has ended."""
        self._reports.pop(executor, None)

    def current(
        self, namespace: NamespaceState, executor: str, now: float
    ) -> RequestsReport | None:
        """The executor's report, unless the executor is silent. Old figures would look current."""
        if executor not in self._reports:
            return None
        report, at = self._reports[executor]
        return report if now - at < namespace.info.policy.lease_ttl_s / 2 else None
