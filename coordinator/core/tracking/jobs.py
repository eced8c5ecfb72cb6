"""What only the leader knows of scheduled jobs: lateness, and the records that are not stored."""

from collections.abc import Iterable
from typing import Final

from coordinator.core.model.jobs import (
    JobRecord,
    JobRecords,
    latest_records,
    with_report,
    without_abandoned,
)
from coordinator.core.state.namespace import NamespaceState

LATENESS_TTL_S: Final = 30.0
"""An executor with late runs reports every 10 s."""


class JobTracker:
    """The scheduled jobs of one namespace."""

    def __init__(self) -> None:
        self._unstored: dict[str, JobRecords] = {}
        self._lateness: dict[str, tuple[float, float]] = {}  # with the time of the report

    def record_unstored(
        self,
        namespace: NamespaceState,
        executor: str,
        reports: Iterable[tuple[str, JobRecord]],
        at_ms: int,
    ) -> None:
        """Keep the records of jobs that run too often for the log."""
        shards = namespace.shards
        for key, report in reports:
            if (shard := shards.get(key)) is not None:
                records = with_report(self._unstored.get(key, ()), report, shard, executor, at_ms)
                self._unstored[key] = without_abandoned(records, (), at_ms)
        if len(self._unstored) > 2 * len(shards):
            self._unstored = {key: kept for key, kept in self._unstored.items() if key in shards}

    def records(self, namespace: NamespaceState, key: str) -> JobRecords:
        """The shard's stored and unstored records."""
        return latest_records([*self._unstored.get(key, ()), *namespace.jobs.get(key, ())])

    def record_lateness(self, executor: str, late_s: float, now: float) -> None:
        """Note for how long the executor's most overdue run has waited."""
        self._lateness[executor] = (late_s, now)

    def lateness(self, now: float) -> dict[str, float]:
        """The seconds by which each executor was late in a recent report."""
        reports = self._lateness.items()
        return {name: late_s for name, (late_s, at) in reports if now - at < LATENESS_TTL_S}

    def forget(self, executor: str) -> None:
        """Drop the report of an incarnation that has ended."""
        self._lateness.pop(executor, None)
