"""Tracks executor crashes, detects bursts of them, and expires shards' old crash records.

Strikes are replicated, but a new leader counts crashes from zero. Undercounting is safe: it never
adds evidence against a shard.
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice, takewhile
from typing import Final, NamedTuple

from coordinator.core.failures.trackers.successions import Successions
from coordinator.core.model.shard import Shard
from coordinator.core.model.types import CloseCause, Executor
from coordinator.core.state.indexes import index_add, index_remove
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.poison import (
    STORM_LEASES,
    STRIKE_TTL_S,
    is_storm,
    most_crashes,
    scatter_threshold,
)
from coordinator.core.state.strike_index import crashed_executors

FORGET_EVERY_S: Final = 10.0
"""Time between scans for expired strikes, which are kept for minutes."""

SCAN_MAX: Final = 500
"""Shards whose strikes one step examines or clears. 500 long keys fill a quarter of a log entry."""

PROBATION_S: Final = 600.0
"""A process that has run for this long has proven its release, as in the kit's readiness check."""

CRASHES_MAX: Final = 1024
"""Crashes kept. More than this in ten minutes is a storm in any fleet."""


class CrashVerdict(NamedTuple):
    """Whether an incarnation crashed, and which shards its successor must not inherit."""

    is_crash: bool = False
    withhold_at: int = 0


NO_CRASH: Final = CrashVerdict()
REASSIGN_ALL: Final = CrashVerdict(is_crash=True, withhold_at=1)
"""A crash after which the restarted executor inherits no shard."""


@dataclass(slots=True)
class CrashTracker:
    """The recent crashes of one namespace's executors."""

    successions: Successions = field(default_factory=Successions)
    needs_review: bool = False
    """Whether an executor has crashed since the last test for room."""
    parked: set[str] = field(default_factory=set)
    """The parked shards whose crashes have been excused."""
    storm_until: float = float("-inf")
    last_at: float = float("-inf")
    next_scan_at: float = float("-inf")
    """When the next scan for expired strikes is due."""
    _proven: deque[tuple[str, str]] = field(default_factory=lambda: deque(maxlen=CRASHES_MAX))
    """The incarnations that crashed after their probation."""
    _scan: Iterator[str] | None = None
    """The keys that remain in the current scan."""
    _trial: tuple[float, float] = (0.0, 0.0)
    """The time of the crash that started the trial, and the end of the trial."""
    _crashes: dict[tuple[str, str], float] = field(default_factory=dict)
    """The time of each incarnation's crash, oldest first."""
    _incarnations: dict[str, dict[str, None]] = field(default_factory=dict)
    """Those incarnations, by executor."""
    _unexplained: dict[str, float] = field(default_factory=dict)
    """By series: its last crash without a shard from another series' crash, oldest first."""

    def __len__(self) -> int:
        return len(self._crashes)

    def record_crash(
        self, namespace: NamespaceState, executor: str, incarnation: str, now: float
    ) -> CrashVerdict:
        """Record an unannounced exit, once per incarnation, and return the verdict."""
        threshold = namespace.info.policy.poison_threshold
        if threshold is None or not namespace.owned(executor):
            return NO_CRASH
        held = [namespace.shards[key] for key in namespace.strikes.owned(executor)]
        if (executor, incarnation) not in self._crashes:
            self._crashes[executor, incarnation] = self.last_at = now
            index_add(self._incarnations, executor, incarnation)
            series = self.successions.series(executor)
            if not any(self._crashed_elsewhere(shard, series) for shard in held):
                self._unexplained.pop(series, None)
                self._unexplained[series] = now
        for old in _drop_old(self._crashes, STRIKE_TTL_S, now):
            index_remove(self._incarnations, *old)
        window_s = STORM_LEASES * namespace.info.lease_bound_s
        _drop_old(self._unexplained, min(window_s, STRIKE_TTL_S), now)
        recent = len(self._unexplained)
        if is_storm(recent, max(self.successions.fleet_size(namespace), recent)):
            self.storm_until = now + window_s
        if now < self.storm_until or namespace.info.mass_failure is not None:
            return NO_CRASH
        crash_count = 1 + most_crashes(held)
        should_withhold = (
            crash_count >= scatter_threshold(threshold)
            and 2 * crash_count > namespace.strikes.crashes
        )
        return CrashVerdict(is_crash=True, withhold_at=crash_count if should_withhold else 0)

    def _crashed_elsewhere(self, shard: Shard, series: str) -> bool:
        return any(self.successions.series(name) != series for name in crashed_executors(shard))

    def record_age(self, namespace: NamespaceState, record: Executor, at_ms: int) -> None:
        """Note whether an incarnation that is about to be closed has completed its probation."""
        proven_ms, owned = at_ms - 1000 * PROBATION_S, namespace.owned(record.id)
        if record.joined_at_ms > proven_ms:
            return
        # A standby that dies of its first shard has proven nothing by waiting.
        if not owned or any(namespace.shards[key].since_ms <= proven_ms for key in owned):
            self._proven.append((record.id, record.incarnation))

    def has_crashed_early(self, namespace: NamespaceState, executor: str) -> bool:
        """Whether the executor's last closed incarnation crashed, and not after its probation.

        The crash is read from the replicated state, because a crash loop can outlast a leader.
        """
        for closed, cause in reversed(namespace.closed.items()):
            if closed[0] == executor:
                is_crash = cause in (CloseCause.EXPIRED, CloseCause.SUPERSEDED)
                return is_crash and closed not in self._proven
        return False

    def is_recorded(self, executor: str, incarnation: str) -> bool:
        """Whether this incarnation's crash is already recorded."""
        return (executor, incarnation) in self._crashes

    def begin_trial(self, now: float, trial_s: float) -> float:
        """Begin the trial of suspect shards, unless the last crash has had one. Return its end."""
        if self._trial[0] != self.last_at:
            self._trial = (self.last_at, now + trial_s)
        return self._trial[1]

    def is_trial_over(self, now: float) -> bool:
        """Whether the trial ended without another crash."""
        return self._trial[0] == self.last_at and now >= self._trial[1]

    def crashed_since(self, executor: str, incarnation: str, at: float) -> bool:
        """Whether another incarnation of the executor crashed after `at`."""
        return any(
            other != incarnation and self._crashes[executor, other] > at
            for other in self._incarnations.get(executor, ())
        )

    def scan_expired(self, namespace: NamespaceState, now: float, at_ms: int) -> list[str]:
        """Scan up to `SCAN_MAX` shards, and return the running ones whose strikes expired.

        The scan is complete when `next_scan_at` is in the future. A wrong wall clock only shifts
        the expiry.
        """
        if self._scan is None:
            self._scan = iter([*namespace.strikes])
        batch = [*islice(self._scan, SCAN_MAX)]
        if len(batch) < SCAN_MAX:
            self._scan, self.next_scan_at = None, now + FORGET_EVERY_S
        shards = (namespace.shards[key] for key in batch if key in namespace.strikes)
        running = (shard for shard in shards if shard.executor is not None and shard.fate is None)
        oldest_ms = at_ms - 1000 * STRIKE_TTL_S
        return [s.key for s in running if max(s.since_ms, s.strikes[-1].at_ms) <= oldest_ms]


def _drop_old[Key](times: dict[Key, float], age_max_s: float, now: float) -> list[Key]:
    """Remove and return the first keys, as far as they are too old or too many."""
    expired = sum(1 for _ in takewhile(lambda at: now - at > age_max_s, times.values()))
    old = [*islice(times, max(expired, len(times) - CRASHES_MAX))]
    for key in old:
        del times[key]
    return old
