"""The executors that get no shards, why, and until when. Each relapse doubles the delay."""

from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from math import inf
from typing import Final, NamedTuple

from coordinator.core.failures.health.retries import PROOF_S
from coordinator.core.model.actions import CutOff


class Fault(StrEnum):
    """Why an executor is excluded. The API shows the first two values."""

    FAILURES = "failed_starts"
    """The executor's starts or tasks fail. It is backed off until a probe works."""
    CRASHES = "crashes"
    CUT_OFF = "cut_off"
    """The worker cannot reach others or its store, or fails its health check. It is cordoned until
    the reports have ended."""


class Spared(Enum):
    """Why an executor that keeps crashing still gets shards."""

    NO_ROOM = auto()
    MOST_CRASH = auto()


class Delays(NamedTuple):
    """How long an exclusion lasts, and for how long afterwards a new one is a relapse."""

    first_s: float
    max_s: float
    memory_s: float

    def after(self, delay_s: float) -> float:
        """The delay that follows this one, or the first after 0."""
        return min(2.0 * delay_s or self.first_s, self.max_s)


DELAYS: Final = {
    # Each probe interrupts a healthy shard. After crashes, uptime alone shows recovery.
    Fault.FAILURES: Delays(20.0, 600.0, 300.0),
    Fault.CRASHES: Delays(90.0, 240.0, 300.0),
    # Eight rounds of reports. A new leader needs up to five to confirm them again.
    Fault.CUT_OFF: Delays(16.0, 256.0, 600.0),
}

BACKOFFS: Final = (Fault.FAILURES, Fault.CRASHES)

INCIDENTS_MIN: Final = 2
"""Incidents that exclude an executor. A single one may be a faulty shard or a routine crash."""


@dataclass(slots=True)
class Exclusion:
    """One row of the table. It outlasts the exclusion, so that a relapse is recognized."""

    until: float
    delay_s: float = 0.0
    is_active: bool = False
    tested_at: float | None = None
    """When the executor got its probe."""
    searched_at: float = -inf
    """When a shard was last sought for its probe. All of them may have been busy."""
    epoch: int | None = 0
    """Only shards with a higher epoch are probes. None after a crash, until a probe is chosen."""
    incidents: set[str] = field(default_factory=set)
    """Some keys that failed on the executor, or its incarnations that crashed."""
    proof_s: float = PROOF_S
    """How long the executor's probe must work. It exceeds the slowest failed attempt."""
    works_since: float | None = None
    """Since when a probe has worked without a break; None if none works."""
    uptime_s: float = inf
    """How long the process ran before its last crash."""
    spared: Spared | None = None
    """Set if it has returned to service since that crash, without a probe."""
    job: str | None = None
    """The scheduled job that fails on the executor, if that is the cause."""
    cause: CutOff = CutOff.UNREACHABLE
    """Why the worker was last cut off. Backoffs do not use it."""
    restarted_at: float = -inf
    version: str | None = None
    """The version with which it last restarted; None if it has not."""
    early_probe_at: float = -inf
    """When the probe after its last restart is due, or was."""
    early_delay_s: float = 0.0
    """The least time from then until the next such probe."""

    def is_probe(self, epoch: int) -> bool:
        """Whether a shard with this epoch is new enough to show a recovery."""
        return self.epoch is not None and epoch > self.epoch

    def begin_probe(self, after_epoch: int, now: float) -> None:
        """Record that the executor gets its probe, which has a higher epoch than this."""
        self.tested_at, self.epoch = now, after_epoch

    def observe_probe(self, now: float, *, works: bool) -> None:
        """Record whether any probe works now."""
        if not works:
            self.works_since = None
        elif self.works_since is None:
            self.works_since = now

    def is_proven(self, heard_at: float) -> bool:
        """Whether a probe had worked for long enough at the executor's last heartbeat."""
        return self.works_since is not None and heard_at - self.works_since >= self.proof_s

    def forget_incidents(self) -> None:
        """Require new incidents for the next exclusion. It still counts as a relapse."""
        self.incidents, self.proof_s = set(), PROOF_S


class Exclusions:
    """The exclusions of one namespace. A new leader starts again from the first delays."""

    def __init__(self) -> None:
        self.rows: dict[Fault, dict[str, Exclusion]] = {fault: {} for fault in Fault}

    def active(self, fault: Fault) -> dict[str, Exclusion]:
        """Those that are excluded for this fault, by name."""
        return {name: row for name, row in self.rows[fault].items() if row.is_active}

    def exclude(self, fault: Fault, name: str, now: float, scale: float = 1.0) -> Exclusion:
        """Begin the next delay, which lasts `scale` times its nominal length."""
        row = self.rows[fault].setdefault(name, Exclusion(now))
        row.delay_s = DELAYS[fault].after(row.delay_s)
        row.until = now + scale * row.delay_s
        row.is_active, row.tested_at, row.works_since = True, None, None
        return row

    def exclude_until_healthy(self, name: str, now: float) -> None:
        """Cut off a worker that has not passed its check yet. A slow start is no relapse."""
        row = self.rows[Fault.CUT_OFF].setdefault(name, Exclusion(now))
        row.is_active, row.until, row.cause = True, now, CutOff.NEVER_HEALTHY

    def record_incident(
        self, fault: Fault, executor: str, incident: str, epoch: int | None, now: float
    ) -> Exclusion:
        """Count a failed shard or a crashed incarnation against an executor.

        Shards up to `epoch` are then no probes. With None, no shard is until `begin_probe`.
        """
        row = self.rows[fault].setdefault(executor, Exclusion(now))
        # A failure during the delay belongs to the same batch as those that caused the delay.
        is_new = incident not in row.incidents if fault is Fault.CRASHES else now >= row.until
        row.incidents = {incident, *sorted(row.incidents)[:INCIDENTS_MIN]}
        row.epoch = None if row.epoch is None or epoch is None else max(row.epoch, epoch)
        if is_new and len(row.incidents) >= INCIDENTS_MIN:
            self.exclude(fault, executor, now)
        return row

    def release(self, fault: Fault, name: str, now: float) -> None:
        """End an exclusion."""
        row = self.rows[fault][name]
        row.is_active, row.until, row.job = False, min(row.until, now), None

    def pass_on(self, executor: str, successor: str) -> None:
        """Move an executor's backoffs to the process that replaces it under another name."""
        for fault in BACKOFFS:
            if (row := self.rows[fault].pop(executor, None)) is not None:
                self.rows[fault].setdefault(successor, row)

    def record_restart(self, executor: str, version: str, now: float) -> None:
        """Bring the probe of a backed-off executor forward: its new process may have the repair.

        Each probe interrupts a healthy shard, and a supervisor may restart a broken executor every
        few seconds. These early probes therefore have doubling delays of their own. After crashes,
        a restart is part of the fault, and brings none. Another version is always probed at once.
        """
        for fault in BACKOFFS:
            if (row := self.rows[fault].get(executor)) is None:
                continue
            is_other_version = row.version not in (None, version)
            row.version, row.restarted_at = version, now
            if row.is_active and is_other_version:
                row.until, row.tested_at, row.early_probe_at = now, None, now
            elif row.is_active and fault is Fault.FAILURES and row.early_probe_at <= now:
                at = row.early_probe_at + row.early_delay_s
                if row.tested_at is None:
                    at = min(at, row.until)
                row.until = row.early_probe_at = max(at, now)
                row.tested_at, row.early_delay_s = None, DELAYS[fault].after(row.early_delay_s)

    def has_restarted_in_backoff(self, executor: str, since: float) -> bool:
        """Whether a failure at that time was an earlier process's, and has had its effect."""
        row = self.rows[Fault.FAILURES].get(executor)
        return row is not None and row.is_active and row.restarted_at > since

    def probe_at(self, executor: str) -> float | None:
        """When a backed-off executor is due for its probe; None while the probe runs."""
        rows = self.backoffs(executor)
        return max((row.until for row in rows if row.tested_at is None), default=None)

    def repeat_probe(self, executor: str) -> None:
        """Make a backed-off executor's probe due again, because its move was withdrawn."""
        for row in self.backoffs(executor):
            row.tested_at = None

    def backoffs(self, executor: str) -> list[Exclusion]:
        """The rows for which an executor is backed off."""
        rows = (self.rows[fault].get(executor) for fault in BACKOFFS)
        return [row for row in rows if row is not None and row.is_active]

    def was_backed_off(self, executor: str) -> bool:
        """Whether a backoff of this executor is so recent that another would be a relapse."""
        rows = (self.rows[fault].get(executor) for fault in BACKOFFS)
        return any(row is not None and row.delay_s > 0.0 for row in rows)

    def forget_old(self, now: float) -> None:
        """Drop the rows of those that have been healthy, or gone, for long enough."""
        for fault, rows in self.rows.items():
            oldest = now - DELAYS[fault].memory_s
            self.rows[fault] = {
                name: row for name, row in rows.items() if row.is_active or row.until >= oldest
            }
