"""Tracks the shards whose task fails while their owner keeps restarting it.

The executor reports each series of consecutive failures. `controller.task_failures` decides which
shards it must give up.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from coordinator.core.model.shard import Shard
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat, ReportedFailures

FAILURES_MIN: Final = 3
FAILING_MIN_S: Final = 30.0
"""A task keeps failing once it has failed `FAILURES_MIN` times over this period. That outlasts the
restart of a database, and gives the other shards time to notice an outage."""

RECOVERED_S: Final = 10.0
"""A task runs again once it has outlasted its last failed attempt by this long."""


@dataclass(slots=True)
class FailureSeries:
    """The consecutive failures of one shard's task on its owner."""

    epoch: int
    count: int
    first_at: float
    last_at: float
    is_failing: bool
    """False while the current attempt has run long enough to count as recovered."""
    excused_count: int
    """The failures that are no evidence against the shard, because others failed as well."""
    excused_until: float

    @property
    def keeps_failing(self) -> bool:
        """Whether the failures have lasted, whatever their cause."""
        return self.is_failing and _is_lasting(self.count, self.last_at - self.first_at)

    @property
    def is_at_fault(self) -> bool:
        """Whether the failures have lasted since they were last excused."""
        count = self.count - self.excused_count
        return self.is_failing and _is_lasting(count, self.last_at - self.excused_until)

    def excuse(self, now: float) -> None:
        """Discard the failures so far as evidence."""
        self.excused_count = self.count
        self.excused_until = now


class GivenUp(NamedTuple):
    """The order to stop a failing shard and report it as failed."""

    epoch: int
    blames_executor: bool
    """Whether most of the executor's shards failed."""


class TaskFailureTracker:
    """The failing tasks of one namespace."""

    def __init__(self) -> None:
        self._series: dict[str, dict[str, FailureSeries]] = {}
        self._failing_counts: Counter[str] = Counter()
        self.reporters: set[str] = set()
        """The executors that report failures. The silence of the others proves nothing."""
        self.given_up: dict[str, GivenUp] = {}
        self.is_outage = False
        """Whether the failures were last judged to have a common cause."""
        self.failures_total = 0
        self.next_decision_at = -inf

    @property
    def executors(self) -> Collection[str]:
        """The executors whose last report had failures."""
        return self._series.keys()

    def record(self, namespace: NamespaceState, heartbeat: Heartbeat) -> None:
        """Replace the executor's report. Shards that it does not own are dropped."""
        if heartbeat.shards is None or heartbeat.failing is None:
            return
        name = heartbeat.executor
        is_first_report = name not in self.reporters
        self.reporters.add(name)
        before = self._series.pop(name, {})
        self._failing_counts.pop(name, None)
        owned = namespace.owned(name)
        for key, report in heartbeat.failing.items():
            held = heartbeat.shards.get(key)
            if held is None or owned.get(key) != held.epoch:
                continue
            series = before.get(key)
            if series is None or series.epoch != held.epoch or report.count < series.count:
                series = _new_series(held.epoch, heartbeat.received_at - report.for_s)
            new_failures = _update(series, report, heartbeat.received_at)
            # A first report has the failures that the previous leader counted and judged.
            if is_first_report or self.is_outage:
                series.excuse(heartbeat.received_at)
            if not is_first_report:
                self.failures_total += new_failures
            self._failing_counts[name] += series.is_failing
            self._series.setdefault(name, {})[key] = series

    def forget(self, executor: str) -> None:
        """Drop the report of an incarnation that has ended."""
        self._series.pop(executor, None)
        self._failing_counts.pop(executor, None)
        self.reporters.discard(executor)

    def of_executor(self, executor: str) -> Mapping[str, FailureSeries]:
        """The series in the executor's last report, by shard key."""
        return self._series.get(executor, {})

    def of_shard(self, shard: Shard) -> FailureSeries | None:
        """The series of the shard's current assignment."""
        series = self.of_executor(shard.executor or "").get(shard.key)
        return series if series is not None and series.epoch == shard.epoch else None

    def failing(self, namespace: NamespaceState, executor: str) -> dict[str, FailureSeries]:
        """The series of the shards that the executor still owns, and that have not recovered."""
        owned = namespace.owned(executor)
        return {
            key: series
            for key, series in self.of_executor(executor).items()
            if series.is_failing and owned.get(key) == series.epoch
        }

    def failing_count(self, executor: str) -> int:
        """The failing tasks in the executor's last report. It reads no series, so it is cheap."""
        return self._failing_counts[executor]

    def to_give_up(self, executor: str) -> list[tuple[str, int]]:
        """The keys and epochs that the executor is told to give up."""
        if not self.given_up:
            return []
        return [
            (key, series.epoch)
            for key, series in self.of_executor(executor).items()
            if key in self.given_up and self.given_up[key].epoch == series.epoch
        ]

    def forget_finished_orders(self, namespace: NamespaceState) -> None:
        """Drop the orders for shards that have a new epoch or no longer exist."""
        for key, order in list(self.given_up.items()):
            shard = namespace.shards.get(key)
            if shard is None or shard.epoch != order.epoch:
                del self.given_up[key]


def _new_series(epoch: int, first_at: float) -> FailureSeries:
    return FailureSeries(
        epoch=epoch,
        count=0,
        first_at=first_at,
        last_at=first_at,
        is_failing=True,
        excused_count=0,
        excused_until=first_at,
    )


def _update(series: FailureSeries, report: ReportedFailures, now: float) -> int:
    """Apply a report, and return the number of new failures."""
    new_failures = report.count - series.count
    if new_failures:
        series.count = report.count
        series.last_at = now - report.running_s
    # The attempt before a first failure may have run for days, so it predicts nothing.
    expected_s = report.ran_s if report.count > 1 else 0.0
    series.is_failing = report.running_s < expected_s + RECOVERED_S
    return new_failures


def _is_lasting(count: int, period_s: float) -> bool:
    return count >= FAILURES_MIN and period_s >= FAILING_MIN_S
