"""Records the contents of accepted heartbeats."""

import math
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from coordinator.core.failures.trackers.tasks import TaskFailureTracker
from coordinator.core.model.reports import HeldShard, MessagesReport
from coordinator.core.model.shard import ShardState
from coordinator.core.model.types import ExecutorStatus
from coordinator.core.ownership.trackers.strays import StrayTracker
from coordinator.core.planner.model import UnusedShards
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat
from coordinator.core.tracking.loads.totals import ExecutorTotals
from coordinator.core.tracking.loads.tracker import LoadTracker

REPORT_INTERVALS: Final = 5
"""An executor at rest lists its shards and loads once in this many heartbeat intervals."""

REPORTS_PER_HORIZON: Final = 20
"""The fewest reports per smoothing horizon, so that a short horizon still averages fresh loads."""

READ_TIME_RATIO: Final = 0.05
"""The part of the leader's time that one executor's shard lists should take at most."""


class ExecutorReports:
    """What each executor last reported. Passes shard lists on to the load and stray trackers."""

    def __init__(self, loads: LoadTracker, strays: StrayTracker, tasks: TaskFailureTracker) -> None:
        self._tasks = tasks
        self._loads = loads
        self._strays = strays
        self.sequences: dict[tuple[str, str], int] = {}
        """The highest heartbeat sequence by (executor, incarnation)."""
        self.leaving: set[tuple[str, str]] = set()
        """Incarnations that announced a shutdown. Their end never counts as a crash."""
        self.declared_capacity: set[str] = set()
        """Executors whose heartbeats include a capacity."""
        self.task_runners: set[str] = set()
        """Executors whose shards are background tasks or commands."""
        self.wanting_probe: set[str] = set()
        """Executors that ask for a shard, to prove after a crash that they can run one."""
        self.listing: set[str] = set()
        """Executors that have listed their shards. They omit the list only if it is unchanged."""
        self.keys: dict[str, tuple[str, ...]] = {}
        """The owned keys in each executor's last report, usually shared with the load table. They
        are tuples because, per million shards, dicts would take 28 MB more, and sets or lists would
        add 0.1 s to each garbage collection."""
        self.steady: dict[str, int] = {}
        """By executor, the assignment revision at which it owned every shard that it reported."""
        self.stopping: dict[str, Sequence[str]] = {}
        """`Heartbeat.stopping` of each executor that this leader has heard from."""
        self.connected: dict[str, frozenset[str]] = {}
        """By executor, the shards that had open connections in its last report."""
        self.warnings: dict[str, str] = {}
        """`Heartbeat.warning` of the executors that have one."""
        self.notices: dict[str, str] = {}
        """Likewise, `Heartbeat.notice`."""
        self.messages: dict[str, MessagesReport] = {}
        """Likewise, `Heartbeat.messages`."""
        self.unused: dict[str, UnusedShards] = {}
        self.read_s: dict[str, float] = {}
        """How long the leader took to read each executor's last shard list."""
        self._recorded_at: dict[str, float] = {}
        """When the last report arrived that was not skipped, by executor."""
        self._unread: set[str] = set()
        """Executors whose latest shard list was left unread."""
        self._without_busy_ratio: set[str] = set()
        self.capacities_settle_at = -math.inf
        """Until then, capacities may be in different units; see `announce_update`."""
        self.totals = ExecutorTotals(loads, self.steady)

    def announce_update(self, namespace: NamespaceState, heartbeat: Heartbeat) -> None:
        """Call this before a changed profile is committed, because plans follow that at once.

        The default capacity of executors with jobs switches between 1 and their slots, for example
        when the last executor without slots leaves. Each learns of that from its next heartbeat.
        The first would meanwhile look ten times as large as the others, and get most shards.
        """
        name = heartbeat.executor
        self.stopping[name] = heartbeat.body.stopping
        signals = (self._loads.process(name), heartbeat.body.process)
        has_slots = any(one is not None and one.job_slots for one in signals)
        if has_slots and heartbeat.profile.capacity != namespace.executors[name].profile.capacity:
            interval_s = namespace.info.policy.heartbeat_interval_s
            self.capacities_settle_at = heartbeat.received_at + 2 * interval_s

    def record(self, namespace: NamespaceState, heartbeat: Heartbeat) -> None:
        """Record an accepted heartbeat. The loads of a retried heartbeat count only once."""
        body = heartbeat.body
        name = (heartbeat.executor, body.incarnation)
        is_repeated = self.sequences.get(name) == body.sequence
        self.sequences[name] = body.sequence
        self._record_executor(heartbeat)
        if heartbeat.is_list_unread:
            self._unread.add(heartbeat.executor)
            if heartbeat.executor in self._recorded_at:
                self._loads.skip_report(heartbeat.executor, heartbeat.received_at)
        elif body.shards is None:
            if body.joining:
                self.keys.setdefault(heartbeat.executor, ())
            self._strays.repeat_report(heartbeat.executor, heartbeat.received_at)
        elif not is_repeated:
            self.listing.add(heartbeat.executor)
            self.connected[heartbeat.executor] = frozenset(heartbeat.connected)
            if self._can_wait(namespace, heartbeat):
                self._loads.skip_report(heartbeat.executor, heartbeat.received_at)
            else:
                self._recorded_at[heartbeat.executor] = heartbeat.received_at
                self._unread.discard(heartbeat.executor)
                self._record_shards(namespace, heartbeat)

    def _record_executor(self, heartbeat: Heartbeat) -> None:
        """Record the fields that do not depend on the shard list."""
        body = heartbeat.body
        self.stopping[heartbeat.executor] = body.stopping
        self._record_problems(heartbeat)
        if heartbeat.profile.status is ExecutorStatus.LEAVING:
            self.leaving.add((heartbeat.executor, body.incarnation))
        if body.process is not None:
            self._loads.observe_process(heartbeat.executor, body.process)
        if body.process is not None and body.process.busy_ratio is not None:
            self._without_busy_ratio.discard(heartbeat.executor)
        elif not body.joining:
            # An executor may send none when it joins. Counting that would switch the
            # other executors' loads and capacities to another unit until its next heartbeat.
            self._without_busy_ratio.add(heartbeat.executor)
        if body.wants_probe:
            self.wanting_probe.add(heartbeat.executor)
        else:
            self.wanting_probe.discard(heartbeat.executor)
        if body.runs_tasks:
            self.task_runners.add(heartbeat.executor)
        if heartbeat.declares_capacity:
            self.declared_capacity.add(heartbeat.executor)
        else:
            self.declared_capacity.discard(heartbeat.executor)

    def _record_problems(self, heartbeat: Heartbeat) -> None:
        body = heartbeat.body
        if body.warning:
            self.warnings[heartbeat.executor] = body.warning
        else:
            self.warnings.pop(heartbeat.executor, None)
        if body.notice:
            self.notices[heartbeat.executor] = body.notice
        else:
            self.notices.pop(heartbeat.executor, None)
        if body.messages is not None:
            self.messages[heartbeat.executor] = body.messages
        elif self.messages:
            self.messages.pop(heartbeat.executor, None)

    def _can_wait(self, namespace: NamespaceState, heartbeat: Heartbeat) -> bool:
        """Whether to skip the loads of a late heartbeat, which take most of its time.

        The next heartbeat must list the shards again. Loads are still recorded as often as those of
        an executor at rest, so they never become stale.
        """
        if not heartbeat.is_late or namespace.info.window is not None:
            return False
        recorded_at = self._recorded_at.get(heartbeat.executor)
        if recorded_at is None or heartbeat.received_at - recorded_at >= _rest_s(namespace):
            return False
        return self.interval_s(namespace, heartbeat.executor) == 0.0

    def wants_cpu_loads(self, executor: str) -> bool:
        """Whether the executor should leave blocked and throttled time out of its loads.

        Executors that cannot measure that time would otherwise look idle, and get its shards.
        """
        return bool(self._without_busy_ratio) and executor not in self._without_busy_ratio

    def is_recent(self, namespace: NamespaceState, executor: str, now: float) -> bool:
        """Whether a list was recorded within half the time between the reports at rest.

        A list that took long to read stays recent for up to twice the time between those reports.
        """
        recorded_at, rest_s = self._recorded_at.get(executor), _rest_s(namespace)
        pause_s = min(self.read_s.get(executor, 0.0) / READ_TIME_RATIO, 2 * rest_s)
        return recorded_at is not None and now - recorded_at < max(rest_s / 2, pause_s)

    def forget_incarnation(self, executor: str, incarnation: str) -> None:
        """Drop the state of a closed incarnation."""
        self.sequences.pop((executor, incarnation), None)
        self.leaving.discard((executor, incarnation))

    def reset(self, executor: str) -> None:
        """Forget what the executor's previous incarnation reported."""
        self.declared_capacity.discard(executor)
        self.task_runners.discard(executor)
        self.wanting_probe.discard(executor)
        self._without_busy_ratio.discard(executor)
        self.listing.discard(executor)
        self._loads.restart(executor)
        self.keys.pop(executor, None)
        self.steady.pop(executor, None)
        self.stopping.pop(executor, None)
        self.connected.pop(executor, None)
        self.warnings.pop(executor, None)
        self.notices.pop(executor, None)
        self.messages.pop(executor, None)
        self.unused.pop(executor, None)
        self.read_s.pop(executor, None)
        self._recorded_at.pop(executor, None)
        self._unread.discard(executor)
        self._strays.forget(executor)

    def interval_s(self, namespace: NamespaceState, executor: str) -> float:
        """How long the executor may omit an unchanged shard list; 0 if the leader needs it now.

        That is the case unless the last list matches the executor's current assignments. So claims,
        strays, starts, failing tasks and a new leader never wait for a periodic report.
        """
        if (
            namespace.info.window is not None
            or executor in self._tasks.executors
            or executor in self._tasks.scheduled
            or executor in self._unread
            or self.steady.get(executor) != namespace.assignments_revision(executor)
            or len(self.keys[executor]) != len(namespace.owned(executor))
        ):
            return 0.0
        return _rest_s(namespace)

    def lacks_shard_list(self, heartbeat: Heartbeat) -> bool:
        """Whether this leader has yet to learn which shards the executor runs.

        Renewing it in a claim window would let it keep running shards that others get when the
        window ends. A newly started process runs none.
        """
        return (
            heartbeat.body.shards is None
            and not heartbeat.body.joining
            and heartbeat.executor not in self.keys
        )

    def _record_shards(self, namespace: NamespaceState, heartbeat: Heartbeat) -> None:
        shards, owned = heartbeat.body.shards or {}, namespace.owned(heartbeat.executor)
        values = [held.load for held in shards.values()]
        values = self._loads.fill_idle(heartbeat.executor, shards, values, heartbeat.received_at)
        if heartbeat.starting:  # a shard that does not serve yet is not idle
            pairs = zip(shards, values, strict=True)
            values = [None if key in heartbeat.starting else load for key, load in pairs]
        if heartbeat.body.failing:
            # A failing shard keeps its load, so that an outage does not look like an imbalance.
            failing = self._tasks.failing(namespace, heartbeat.executor)
            kept = {key: self._loads.smoothed(key) for key in failing}
            pairs = zip(shards, values, strict=True)
            values = [kept.get(key) or load for key, load in pairs]
        if self._try_fast_path(
            namespace, heartbeat.executor, shards, values, heartbeat.received_at
        ):
            self._record_unused(heartbeat.executor, values)
            if len(shards) < len(owned):
                self.totals.recount(namespace, heartbeat.executor)
            return
        before = self.keys.get(heartbeat.executor, ())
        # Only a shard that was reported before counts as zero when it is missing. A releasing
        # shard does not: it may have stopped before its acknowledgement arrived.
        missing = tuple(
            key
            for key in before
            if key not in shards
            and key in owned
            and self._loads.smoothed(key) is not None
            and namespace.shards[key].state is not ShardState.RELEASING
        )
        # Reuse the table's strings. Keeping the report's would cost 60 MB per million shards.
        own = dict(zip(owned, owned, strict=True))
        loads = {own[key]: load for key, load in zip(shards, values, strict=True) if key in own}
        keys = self.keys[heartbeat.executor] = tuple(loads)
        self._record_unused(heartbeat.executor, loads.values())
        self._loads.record_loads(heartbeat.executor, loads, keys + missing, heartbeat.received_at)
        # Ownership is undecided during a claim window, so there are no strays.
        is_known = len(loads) == len(shards) or namespace.info.window is not None
        strays = {} if is_known else {k: held for k, held in shards.items() if k not in owned}
        self._strays.record_report(heartbeat.executor, strays, heartbeat.received_at)
        if len(loads) == len(shards):
            self.steady[heartbeat.executor] = namespace.assignments_revision(heartbeat.executor)
        else:
            self.steady.pop(heartbeat.executor, None)
        self.totals.recount(namespace, heartbeat.executor)

    def _record_unused(self, executor: str, loads: Collection[float | None]) -> None:
        """`loads` are in the order of the executor's `keys`."""
        keys, before = self.keys[executor], self.unused.get(executor)
        if not all(loads) and 0.0 in loads:  # the first test is faster
            self.unused[executor] = UnusedShards(keys, bytes([load == 0.0 for load in loads]))
        elif before is None or before.is_unused or before.reported is not keys:
            self.unused[executor] = UnusedShards(keys, b"")

    def _try_fast_path(
        self,
        namespace: NamespaceState,
        executor: str,
        shards: Mapping[str, HeldShard],
        loads: list[float | None],
        at: float,
    ) -> bool:
        """Try the fast path: the same shards as last time, possibly followed by more, all owned.

        Almost every report qualifies, even during a failover. Returns whether it was recorded.
        """
        if executor not in self.steady:
            return False
        revision = namespace.assignments_revision(executor)
        keys, before = tuple(shards), self.keys[executor]
        gained: tuple[str, ...] = ()
        if self.steady[executor] != revision or len(keys) != len(before):
            if not shards.keys() <= namespace.owned(executor).keys():
                return False
            gained = tuple(namespace.shards[key].key for key in keys[len(before) :])
        if not self._loads.record_same_shards(executor, keys[: len(before)], loads, at, gained):
            return False
        self.steady[executor] = revision
        if gained:
            self.keys[executor] = self._loads.report_keys(executor)
        return True


def _rest_s(namespace: NamespaceState) -> float:
    """The time between the reports of an executor at rest."""
    policy = namespace.info.policy
    return min(
        REPORT_INTERVALS * policy.heartbeat_interval_s,
        policy.balancer.smoothing_horizon_s / REPORTS_PER_HORIZON,
    )
