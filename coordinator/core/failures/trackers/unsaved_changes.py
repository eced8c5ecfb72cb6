"""Remembers the executors that have yet to save, because one that is killed cannot report its loss.

An executor that is still retrying a save, or still stopping its shards in an exit, has lost
nothing, so it reports no failed stop. If it then ends without deregistering, the leader records the
failed stops in its place. An exit that runs out of time also ends that way, but has reported its
shards, which are not recorded again.

A dead executor cannot tell a new leader either. So those with overdue changes are replicated, but
not their busy shards, which change with each heartbeat. Such a leader reports all of their shards.
"""

from collections.abc import Container, Iterable
from math import inf
from typing import Final, NamedTuple

from coordinator.core.commands import FailedStop
from coordinator.core.model.types import ExecutorStatus, Incarnation
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat

OVERDUE_S: Final = 10.0
"""Any crash can lose the last moment's changes. An older unsaved change shows that saves fail."""


class Loss(NamedTuple):
    """The shards of a crashed executor that may have had unsaved changes."""

    executor: str
    unsaved_s: float | None
    """None if no change was overdue, and the executor ended during its exit."""
    epochs: dict[str, int]


class _Report(NamedTuple):
    incarnation: str
    unsaved_s: float | None
    keys: Container[str]


class UnsavedChanges:
    """One namespace's executors whose last heartbeat had an overdue change, or was leaving."""

    def __init__(self, namespace: NamespaceState) -> None:
        """Begin with what an earlier leader knew of the incarnations that are still registered."""
        self._reports: dict[str, _Report] = {}
        self._failed_epochs: dict[str, dict[str, int]] = {}  # by executor and shard
        self._losses: list[Loss] = []
        self.next_marks_at = -inf
        for name, incarnation in namespace.info.unsaved:
            record = namespace.executors.get(name)
            if record is not None and incarnation in (record.incarnation, record.predecessor):
                self._reports[name] = _Report(incarnation, OVERDUE_S, ())

    def incarnations(self) -> tuple[Incarnation, ...]:
        """Return those that have overdue changes, by name."""
        overdue = sorted((name, r.incarnation) for name, r in self._reports.items() if r.unsaved_s)
        return tuple(Incarnation(*one) for one in overdue)

    def record(self, heartbeat: Heartbeat) -> None:
        """Replace the incarnation's report. That of a predecessor stays until it is closed."""
        body = heartbeat.body
        name, traffic = heartbeat.executor, body.traffic
        if traffic is not None and traffic.unsaved_s >= OVERDUE_S:
            keys = frozenset((*body.busy, *body.stopping))
            self._reports[name] = _Report(body.incarnation, traffic.unsaved_s, keys)
        elif heartbeat.profile.status is ExecutorStatus.LEAVING:
            self._reports[name] = _Report(body.incarnation, None, frozenset(body.stopping))
        elif name not in self._reports or self._reports[name].incarnation == body.incarnation:
            self.forget(name)

    def record_failed_stops(
        self, namespace: NamespaceState, executor: str, stops: Iterable[FailedStop]
    ) -> None:
        """Remember the executor's own reports, until it has no overdue change."""
        owned = namespace.owned(executor)
        if epochs := {stop.key: stop.epoch for stop in stops if stop.key in owned}:
            self._failed_epochs.setdefault(executor, {}).update(epochs)

    def forget(self, executor: str) -> None:
        """Drop the report of an executor that has ended, or has saved its changes."""
        self._reports.pop(executor, None)
        self._failed_epochs.pop(executor, None)

    def record_crash(self, namespace: NamespaceState, executor: str, incarnation: str) -> None:
        """Take the incarnation's overdue changes as lost, or the stops that its exit had left.

        Heartbeats do not name their shards. But late saves are work, so those are busy or stopping.
        """
        report = self._reports.get(executor)
        if report is None or report.incarnation != incarnation:
            return
        del self._reports[executor]
        failed = self._failed_epochs.pop(executor, {})
        owned = {key: namespace.shards[key].epoch for key in sorted(namespace.owned(executor))}
        keys = [key for key in owned if key in report.keys]
        if not keys and report.unsaved_s is not None:
            keys = list(owned)
        if epochs := {key: owned[key] for key in keys if failed.get(key) != owned[key]}:
            self._losses.append(Loss(executor, report.unsaved_s, epochs))

    def take_losses(self) -> list[Loss]:
        """Return each loss once."""
        losses, self._losses = self._losses, []
        return losses
