"""Turns the reports of failing tasks, which their owners keep restarting, into evidence."""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from coordinator.core.failures.health.retries import PROOF_S, FailedShards, Standing
from coordinator.core.failures.health.verdict import Evidence, Signal
from coordinator.core.model.reports import TaskFailures
from coordinator.core.model.shard import Shard
from coordinator.core.planner.whatif import median
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat

FAILING_MIN_S: Final = 30.0
"""A task keeps failing once its failures span this period. That outlasts the restart of a database,
and gives the other shards time to notice an outage."""

HANG_MARGIN: Final = 1.5
"""A task counts as working once it has run for this multiple of the median failed attempt on its
executor. Until then, it may be waiting for the same timeout."""

INTERRUPTION_MAX_S: Final = 600.0
"""A longer run without a failed block has worked, whatever ended it. Its error is only shown."""


@dataclass(slots=True)
class FailureSeries:
    """The consecutive failures of one shard's task on its owner."""

    epoch: int
    count: int
    first_at: float
    last_at: float
    attempt_s: float
    """How long an attempt takes to fail."""
    running_s: float
    """How long the current attempt had run at the last report; 0 between attempts."""
    is_failing: bool
    """False while the current attempt has run long enough to count as recovered."""
    signal: Signal | None
    """What the series is evidence of. None for a single failure, and after a recovery."""
    needs_success: bool
    """Whether a block has failed, and none has succeeded since. The next may be days away."""
    may_have_worked: bool
    """Whether the last attempt may have done work, which a park would stop."""
    is_unclear: bool
    """Whether the last attempt ran for long, and nothing shows whether it worked."""
    has_worked: bool
    """Whether a block is known to have succeeded under this epoch."""
    is_recurring: bool
    """Whether it has failed several times, and no block has succeeded since."""

    @property
    def is_down(self) -> bool:
        """Whether operators see the shard as failing. It is then no proof that anything works."""
        return self.is_failing or self.needs_success

    @property
    def may_be_interruption(self) -> bool:
        """Whether the task may work between its failures, as if it only lost its connection."""
        return self.may_have_worked and self.signal is not Signal.TASK and not self.needs_success

    def keeps_failing(self, since: float = -inf) -> bool:
        """Whether the failures after this time have lasted, without work between them."""
        lasted_s = self.last_at - max(self.first_at, since)
        return self.signal is Signal.TASK and lasted_s >= FAILING_MIN_S + self.attempt_s


class StopOrder(NamedTuple):
    """The order to stop a failing shard and report it as failed."""

    series: FailureSeries
    blames_shard: bool = False


def can_give_up(namespace: NamespaceState) -> bool:
    """Whether a shard that is given up could be placed again now."""
    return namespace.info.window is None and namespace.info.mass_failure is None


class TaskFailureTracker:
    """The failing tasks of one namespace."""

    def __init__(self, failed: FailedShards) -> None:
        self._failed = failed
        self._series: dict[str, dict[str, FailureSeries]] = {}
        self.scheduled: dict[str, dict[str, FailureSeries]] = {}
        """By executor, the shards that have a failing job. They are no evidence about tasks."""
        self._failing_counts: Counter[str] = Counter()
        self._revisions: dict[str, int] = {}  # of each executor's assignments, at its last report
        self.evidence: dict[str, dict[Signal, Evidence]] = {}
        """By executor that reports failures. The silence of the others proves nothing."""
        self.stop_orders: dict[str, StopOrder] = {}
        self.retry_orders: dict[str, dict[str, int]] = {}
        """By executor, the keys and epochs to restart at once. The next response takes them."""
        self.tests: set[str] = set()
        """The shards that were given up only to see whether they work elsewhere."""
        self.failures_total = 0

    @property
    def executors(self) -> Collection[str]:
        """The executors whose last report had failures."""
        return self._series.keys()

    def record(self, namespace: NamespaceState, heartbeat: Heartbeat, started: int) -> None:
        """Replace the report of an executor that has `started` so many of its shards."""
        name, now = heartbeat.executor, heartbeat.received_at
        tasks_before, jobs_before = self._series.pop(name, {}), self.scheduled.pop(name, {})
        owned = namespace.owned(name)
        for key, report in (heartbeat.body.failing or {}).items():
            held = (heartbeat.body.shards or {}).get(key)
            if held is None or owned.get(key) != held.epoch:
                continue
            before = jobs_before if report.is_scheduled else tasks_before
            series, new_failures = _updated(before.get(key), held.epoch, report, now)
            by_executor = self.scheduled if report.is_scheduled else self._series
            by_executor.setdefault(name, {})[key] = series
            if name in self.evidence:  # the previous leader has counted those of a first report
                self.failures_total += new_failures
            if self._is_relapse(key, series) and can_give_up(namespace):
                # In this heartbeat's response, so that a retry is a single attempt.
                self.stop_orders[key] = StopOrder(series, blames_shard=True)
        self._failing_counts[name] = len(self.down(namespace, name))
        self._revisions[name] = namespace.assignments_revision(name)
        self._weigh(namespace, heartbeat, started)

    def _is_relapse(self, key: str, series: FailureSeries) -> bool:
        was_parked = self._failed.standing(key) is Standing.PARKED
        return (
            was_parked and series.is_failing and not (series.may_have_worked or series.has_worked)
        )

    def _weigh(self, namespace: NamespaceState, heartbeat: Heartbeat, started: int) -> None:
        executor, now = heartbeat.executor, heartbeat.received_at
        reported = self.of_executor(executor)
        # Shards that fail where others work must neither accuse this executor nor hide its faults.
        counted = [
            series
            for key, series in reported.items()
            if self._failed.standing(key) not in (Standing.SUSPECT, Standing.PARKED)
        ]
        repeated = [series for series in counted if series.signal]
        down = [series for series in repeated if series.signal is Signal.TASK]
        working = running = started - self._failing_counts[executor]
        if down:
            hang_s = HANG_MARGIN * median(series.attempt_s for series in down)
            working = min(running, self._count_running_for(namespace, heartbeat, hang_s))
        evidence = self.evidence.setdefault(executor, {})
        for signal, failing, working_count, unproven in (
            (Signal.TASK, down, working, running - working),
            (Signal.INTERRUPTION, repeated, started - len(reported), 0),
        ):
            works_since = min(now, evidence[signal].works_since) if signal in evidence else now
            seen = Evidence(
                len(failing), max(0, working_count), works_since=works_since, unproven=unproven
            )
            if not seen.works:
                seen = seen._replace(works_since=inf)
            if failing:
                # A few older failures must not make a new fault look old, even while the other
                # tasks have failed only once.
                seen = seen._replace(
                    failing_since=median(series.first_at for series in counted),
                    failed_at=max(series.last_at for series in failing),
                    grace_s=PROOF_S + median(series.attempt_s for series in failing),
                )
            evidence[signal] = seen

    def _count_running_for(
        self, namespace: NamespaceState, heartbeat: Heartbeat, duration_s: float
    ) -> int:
        """Count the executor's tasks that have neither arrived nor failed within this time."""
        reported, count = self.of_executor(heartbeat.executor), 0
        for key in namespace.owned(heartbeat.executor):
            if (series := reported.get(key)) is None:
                age_s = (heartbeat.at_ms - namespace.shards[key].since_ms) / 1000
                count += abs(age_s) >= duration_s  # the clock may have been set back
            elif not series.is_down:
                count += heartbeat.received_at - series.last_at >= duration_s
        return count

    def forget(self, executor: str) -> None:
        """Drop the report of an incarnation that has ended."""
        self._series.pop(executor, None)
        self._failing_counts.pop(executor, None)
        self._revisions.pop(executor, None)
        self.evidence.pop(executor, None)
        self.retry_orders.pop(executor, None)
        self.scheduled.pop(executor, None)

    def of_executor(self, executor: str) -> Mapping[str, FailureSeries]:
        """The series in the executor's last report, by shard key."""
        return self._series.get(executor, {})

    def of_shard(self, shard: Shard) -> FailureSeries | None:
        """The series of the shard's current assignment."""
        series = self.of_executor(shard.executor or "").get(shard.key)
        return series if series is not None and series.epoch == shard.epoch else None

    def of_task_or_job(self, shard: Shard) -> FailureSeries | None:
        """Like `of_shard`, or else the series of the shard's failing job."""
        series = self.scheduled.get(shard.executor or "", {}).get(shard.key)
        return (
            series if series is not None and series.epoch == shard.epoch else self.of_shard(shard)
        )

    def failing(self, namespace: NamespaceState, executor: str) -> dict[str, FailureSeries]:
        """Like `down`, without the shards that only wait for their next block."""
        owned = namespace.owned(executor)
        return {
            key: series
            for key, series in self.of_executor(executor).items()
            if series.is_failing and owned.get(key) == series.epoch
        }

    def down(self, namespace: NamespaceState, executor: str) -> dict[str, FailureSeries]:
        """The series of the shards that the executor still owns, and that have not recovered."""
        owned = namespace.owned(executor)
        return {
            key: series
            for key, series in self.of_executor(executor).items()
            if series.is_down and owned.get(key) == series.epoch
        }

    def failing_count(self, executor: str) -> int:
        """Count the tasks that are `down`. It reads no series, so it is cheap."""
        return self._failing_counts[executor]

    def count_owned_failing(self, namespace: NamespaceState, executor: str) -> int:
        """Count the shards whose task or job fails, without those that have left since the report.

        It reads the series only from a change of the assignments until the next heartbeat.
        """
        jobs = self.scheduled.get(executor, {})
        if self._revisions.get(executor) == namespace.assignments_revision(executor):
            return self._failing_counts[executor] + len(jobs)
        owned = namespace.owned(executor)
        with_job = sum(owned.get(key) == series.epoch for key, series in jobs.items())
        return len(self.down(namespace, executor)) + with_job

    def order_for(self, shard: Shard) -> StopOrder | None:
        """The order that ends, or has ended, the shard's latest assignment."""
        order = self.stop_orders.get(shard.key)
        return order if order is not None and order.series.epoch == shard.epoch else None

    def drop_completed_orders(self, namespace: NamespaceState) -> None:
        """Forget the orders for assignments that have ended."""
        for key, order in list(self.stop_orders.items()):
            if key not in namespace.shards or namespace.shards[key].epoch != order.series.epoch:
                del self.stop_orders[key]

    def to_give_up(self, executor: str) -> list[tuple[str, int]]:
        """The keys and epochs that the executor is told to give up."""
        if not self.stop_orders:
            return []
        return [
            (key, series.epoch)
            for key, series in self.of_executor(executor).items()
            if key in self.stop_orders and self.stop_orders[key].series.epoch == series.epoch
        ]


def _updated(
    before: FailureSeries | None, epoch: int, report: TaskFailures, now: float
) -> tuple[FailureSeries, int]:
    """The series after a report, and the number of new failures."""
    first_at, last_at, new_failures = now - report.for_s, now - report.running_s, report.count
    # The delay of heartbeats varies, so the start of one series may seem to move by a second.
    is_continued = before and before.epoch == epoch and first_at <= before.last_at + 1.0
    if before and is_continued and report.count >= before.count:
        new_failures -= before.count
        last_at = last_at if new_failures else before.last_at
    # The attempt before a first failure may have run for days, so it predicts nothing.
    attempt_s = report.ran_s if report.count > 1 else 0.0
    is_unclear = report.did_work is None and report.ran_s >= PROOF_S
    signal = _signal(report, is_unclear=is_unclear)
    has_just_failed = report.running_s == 0.0 if report.did_work else report.running_s < PROOF_S
    series = FailureSeries(
        epoch=epoch,
        count=report.count,
        first_at=first_at,
        last_at=last_at,
        attempt_s=attempt_s,
        running_s=report.running_s,
        is_failing=has_just_failed or signal is Signal.TASK,
        signal=signal,
        needs_success=report.needs_job,
        may_have_worked=report.may_have_worked or is_unclear,
        is_unclear=is_unclear,
        has_worked=report.worked_before or report.did_work is True,
        is_recurring=report.count > 1 and not report.did_work,
    )
    return series, new_failures


def _signal(report: TaskFailures, *, is_unclear: bool) -> Signal | None:
    """What repeated failures are evidence of, until an attempt has outlasted the last one."""
    margin = HANG_MARGIN if report.needs_job else 1.0
    if report.count == 1 or report.did_work or report.running_s >= margin * report.ran_s + PROOF_S:
        return None
    if not is_unclear:
        return Signal.TASK
    return Signal.INTERRUPTION if report.ran_s < INTERRUPTION_MAX_S else None
