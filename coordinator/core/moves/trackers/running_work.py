"""Tracks the running work that executors report, and the moves and drains that wait for it.

These reports are soft state, and each heartbeat repeats them. For one lease, a new leader therefore
marks no release overdue, and finishes no drain, of an executor that it has not heard from. A report
of no `other_work` that predates a drain does not count for it.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from coordinator.core.failures.trackers.last_errors import ERROR_CHARS_MAX, one_line
from coordinator.core.model.reports import RunningWork
from coordinator.core.model.shard import Shard, ShardState
from coordinator.core.model.types import Executor
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat

WITHDRAWN_HOLD_S: Final = 60.0
"""How long balancing leaves a shard alone after its move was withdrawn."""


@dataclass(frozen=True, slots=True)
class _Report:
    """The work in an executor's last heartbeat."""

    busy: frozenset[str]
    waiting: dict[str, RunningWork]
    other: RunningWork | None
    ages: dict[str, float]
    child_errors: dict[str, str]
    at: float
    drain: str | None
    """The ID of the drain that covered the executor when the heartbeat arrived."""

    def aged(self, work: RunningWork, now: float) -> RunningWork:
        age_s = max(0.0, now - self.at)
        left_s = None if work.left_s is None else max(0.0, work.left_s - age_s)
        oldest_s = work.oldest_s + age_s if work.count else 0.0
        return RunningWork(work.count, oldest_s, work.what, left_s)


class WorkTracker:
    """One namespace's running work. Executors that report none have no entry."""

    def __init__(self) -> None:
        self._reports: dict[str, _Report] = {}
        self._withdrawn_until: dict[str, float] = {}

    def record(self, namespace: NamespaceState, heartbeat: Heartbeat) -> None:
        """Replace the executor's report. Keys that it does not own are dropped."""
        body = heartbeat.body
        name = heartbeat.executor
        has_work = body.busy or body.waiting or body.other_work or body.job_ages
        if not (has_work or body.child_errors):
            self._reports.pop(name, None)
            return
        owned = namespace.owned(name)
        drain = namespace.drain_of(namespace.executors[name]) if namespace.drains else None
        self._reports[name] = _Report(
            busy=frozenset(filter(owned.__contains__, body.busy)),
            waiting={key: work for key, work in body.waiting.items() if key in owned},
            other=body.other_work,
            ages={key: age_s for key, age_s in body.job_ages.items() if key in owned},
            child_errors={
                key: one_line(text, ERROR_CHARS_MAX)
                for key, text in body.child_errors.items()
                if key in owned
            },
            at=heartbeat.received_at,
            drain=None if drain is None else drain.id,
        )

    def forget(self, executor: str) -> None:
        """Drop the report of an incarnation that has ended."""
        self._reports.pop(executor, None)

    def record_withdrawal(self, key: str, now: float) -> None:
        """Treat a shard as busy for a while, because its next work may be just as long."""
        self._withdrawn_until[key] = now + WITHDRAWN_HOLD_S

    def expire_withdrawals(self, now: float) -> None:
        """Drop the holds that have ended."""
        self._withdrawn_until = {key: at for key, at in self._withdrawn_until.items() if at > now}

    def busy_keys(self, now: float) -> Iterator[str]:
        """Yield the shards that balancing must not choose. Keys can repeat."""
        for report in self._reports.values():
            yield from report.busy
        yield from (key for key, until in self._withdrawn_until.items() if until > now)

    def reported_busy(self, executor: str) -> frozenset[str]:
        """The shards that had long work at the executor's last heartbeat."""
        report = self._reports.get(executor)
        return frozenset() if report is None else report.busy

    def is_busy(self, shard: Shard, now: float, hold_s: float = WITHDRAWN_HOLD_S) -> bool:
        """Whether the shard has long work, or a move of it was withdrawn within `hold_s`."""
        report = self._reports.get(shard.executor or "")
        is_reported = report is not None and shard.key in report.busy
        held_until = self._withdrawn_until.get(shard.key, now) - (WITHDRAWN_HOLD_S - hold_s)
        return is_reported or held_until > now

    def ages(self) -> Iterator[tuple[str, float]]:
        """Yield shard keys with the reported age of their oldest work."""
        for report in self._reports.values():
            yield from report.ages.items()

    def oldest_s(self, shard: Shard) -> float | None:
        """The age of the shard's oldest work, if its owner's last heartbeat had one."""
        report = self._reports.get(shard.executor or "")
        return None if report is None else report.ages.get(shard.key)

    def child_error(self, shard: Shard) -> str | None:
        """The error of the shard's background work, if its owner's last heartbeat had one."""
        report = self._reports.get(shard.executor or "")
        return None if report is None else report.child_errors.get(shard.key)

    def waiting_for(self, shard: Shard, now: float) -> RunningWork | None:
        """The work that the shard's move waits for, if any."""
        report = self._waiting_report(shard) if _may_wait(shard) else None
        return None if report is None else report.aged(report.waiting[shard.key], now)

    def waiting_moves(self, namespace: NamespaceState) -> list[Shard]:
        """The shards whose move waits for running work."""
        return [shard for shard in self._moves(namespace) if self._waiting_report(shard)]

    def moves_with_work(self, namespace: NamespaceState) -> list[Shard]:
        """Like `waiting_moves`, plus those of busy shards, whose owner may not know of the move."""
        return [
            shard
            for shard in self._moves(namespace)
            if (report := self._reports.get(shard.executor or "")) is not None
            and (shard.key in report.waiting or shard.key in report.busy)
        ]

    def _moves(self, namespace: NamespaceState) -> Iterator[Shard]:
        keys = namespace.in_flight if self._reports else ()
        return filter(_may_wait, map(namespace.shards.__getitem__, keys))

    def waiting_by_executor(self, namespace: NamespaceState) -> Counter[str | None]:
        """Count each executor's incoming and outgoing moves that wait."""
        moves = self.waiting_moves(namespace)
        return Counter(name for shard in moves for name in (shard.executor, shard.target))

    def _waiting_report(self, shard: Shard) -> _Report | None:
        report = self._reports.get(shard.executor or "")
        return report if report is not None and shard.key in report.waiting else None

    def other_work(
        self, namespace: NamespaceState, executor: Executor, now: float
    ) -> RunningWork | None:
        """The work outside shards that a drain of the executor waits for, if any.

        A report from before the drain does not show that there is none, so `count` can be 0.
        """
        report, drain = self._reports.get(executor.id), namespace.drain_of(executor)
        if report is None or report.other is None or drain is None:
            return None
        is_done = report.other.count == 0 and report.drain == drain.id
        return None if is_done else report.aged(report.other, now)


def _may_wait(shard: Shard) -> bool:
    """Whether the owner was asked to release the shard for a move, and may still serve it."""
    return shard.state is ShardState.RELEASING and shard.target is not None and not shard.overdue
