"""Withholds shards from executors that fail their starts or crash repeatedly.

A backed-off executor gets no shards for a delay that doubles with each relapse. It is then probed
with one light shard, and returns to service when a start succeeds.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from enum import StrEnum
from math import inf
from typing import Final


class BackoffReason(StrEnum):
    """Why an executor is backed off."""

    FAILED_STARTS = "failed_starts"
    CRASHES = "crashes"


FIRST_DELAY_S: Final = {BackoffReason.FAILED_STARTS: 20.0, BackoffReason.CRASHES: 90.0}
DELAY_MAX_S: Final = {BackoffReason.FAILED_STARTS: 600.0, BackoffReason.CRASHES: 240.0}
"""The longest delay. It is higher for failed starts, because each retry needs a probe that
interrupts a healthy shard. After crashes, uptime alone shows recovery."""

INCIDENTS_MIN: Final = 2
"""Incidents that start a backoff. A single one may be a faulty shard or a routine crash."""

INCIDENTS_MAX: Final = 64
"""Incidents kept per executor and reason."""

PROBE_WINDOW_S: Final = 60.0
"""How long to wait for a probe's result. Without one (the balancer may be off), the executor
returns to service."""

MEMORY_S: Final = 300.0
"""An executor's record is dropped after this long without an incident or a delay."""

CRASHING_RATIO_MAX: Final = 1 / 3
"""The largest fraction of the fleet that is backed off for crashes. If more executors crash
repeatedly, none is backed off: the rest would be overloaded."""


@dataclass(slots=True)
class _Record:
    """One executor's recent failures, and when it is next tested with a shard."""

    incidents: set[str] = field(default_factory=set)
    """Keys of the shards that failed to start, or the incarnations that crashed."""
    last_at: float = -inf
    epoch: float = 0
    """The epoch that a successful start must exceed to end the backoff."""
    delay_s: float = 0.0
    probe_at: float = -inf
    is_probed: bool = False


class ExecutorBackoff:
    """The backoff state of one namespace's executors, by name."""

    def __init__(self) -> None:
        self._records: dict[tuple[str, BackoffReason], _Record] = {}

    def __len__(self) -> int:
        return len(self._records)

    def __contains__(self, executor: str) -> bool:
        return bool(self._records) and any(
            (executor, why) in self._records for why in BackoffReason
        )

    def record_failed_start(self, executor: str, key: str, epoch: int, now: float) -> None:
        """Count a failed start.

        A failure during the delay does not extend it: that start belongs to the same batch as those
        that caused the delay.
        """
        record = self._records.setdefault((executor, BackoffReason.FAILED_STARTS), _Record())
        record.epoch = max(record.epoch, epoch)
        _add_incident(record, key, now)
        if now >= record.probe_at:
            _extend(record, BackoffReason.FAILED_STARTS, now)

    def record_failed_task(self, executor: str, key: str, now: float) -> None:
        """Count a shard that was given up because most of the executor's tasks fail.

        Such a shard starts well, so the probe succeeds only by lasting for `PROBE_WINDOW_S`.
        """
        self.record_failed_start(executor, key, 0, now)
        self._records[executor, BackoffReason.FAILED_STARTS].epoch = inf

    def prolong_probe(self, executor: str, now: float) -> None:
        """Restart the wait for the result of a running probe, because a task is failing."""
        record = self._records.get((executor, BackoffReason.FAILED_STARTS))
        if record and record.is_probed and record.probe_at < now < record.probe_at + PROBE_WINDOW_S:
            record.probe_at = record.last_at = now

    def record_crash(self, executor: str, incarnation: str, now: float) -> None:
        """Count a crash, once per incarnation. Each crash restarts the delay."""
        record = self._records.setdefault((executor, BackoffReason.CRASHES), _Record())
        if incarnation not in record.incidents:
            record.epoch = inf
            _add_incident(record, incarnation, now)
            _extend(record, BackoffReason.CRASHES, now)

    def record_success(self, executor: str, epoch: int) -> None:
        """Record that the executor runs a shard under this epoch."""
        for reason in BackoffReason:
            record = self._records.get((executor, reason))
            if record is not None and epoch > record.epoch:
                record.probe_at = -inf
                if reason is BackoffReason.FAILED_STARTS:
                    record.incidents.clear()

    def record_probe(self, executor: str) -> None:
        """Record that a probe shard is being moved to the executor."""
        for reason in BackoffReason:
            if (record := self._records.get((executor, reason))) is not None:
                record.is_probed = True
                if reason is BackoffReason.CRASHES:
                    record.epoch = 0

    def excuse(self, executor: str, key: str) -> None:
        """Stop counting a shard's failure against this executor, because it fails everywhere."""
        record = self._records.get((executor, BackoffReason.FAILED_STARTS))
        if record is not None:
            record.incidents.discard(key)
            if not record.incidents:
                del self._records[executor, BackoffReason.FAILED_STARTS]

    def excluded(self, candidates: Collection[str], now: float) -> dict[str, BackoffReason]:
        """Return the candidates that must get no shards now. At least one is left available."""
        active = [
            (executor, reason)
            for (executor, reason), record in self._records.items()
            if executor in candidates and now < record.probe_at + PROBE_WINDOW_S
        ]
        failing: dict[str, BackoffReason] = {
            name: why for name, why in active if why is BackoffReason.FAILED_STARTS
        }
        if len(active) - len(failing) > max(1.0, CRASHING_RATIO_MAX * len(candidates)):
            active = []
        return next(
            (group for group in (dict(active), failing) if 0 < len(group) < len(candidates)), {}
        )

    def probe_at(self, executor: str) -> float | None:
        """When a backed-off executor is due for its probe; None while the probe runs."""
        records = (self._records.get((executor, reason)) for reason in BackoffReason)
        times = (
            record.probe_at for record in records if record is not None and not record.is_probed
        )
        return max((at for at in times if at > -inf), default=None)

    def forget_old(self, now: float) -> None:
        """Drop the records of executors that have been healthy, or gone, for long enough."""
        for name, record in list(self._records.items()):
            if now - record.last_at > record.delay_s + MEMORY_S:
                del self._records[name]


def _add_incident(record: _Record, incident: str, now: float) -> None:
    record.last_at = now
    if len(record.incidents) >= INCIDENTS_MAX:
        record.incidents.remove(min(record.incidents))
    record.incidents.add(incident)


def _extend(record: _Record, reason: BackoffReason, now: float) -> None:
    if len(record.incidents) >= INCIDENTS_MIN:
        record.delay_s = min(2.0 * record.delay_s or FIRST_DELAY_S[reason], DELAY_MAX_S[reason])
        record.probe_at, record.is_probed = now + record.delay_s, False
