"""Finds the runs that an idle shard owes, so that it is woken for them.

A job is owed until it has succeeded for a due time after the shard's last use. A job's own runs are
no use, or each would owe the next. The coordinator keeps the last use while the key is asleep. In
any doubt, as after a move, the shard's start counts as its last use.

The leader's clock may step back, as after an election. So a use is dated no earlier than the due
times that have run before it. It would otherwise look as if one of those runs had covered it.
"""

import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from shard_coordinator.executor.jobs import record_errors
from shard_coordinator.executor.jobs.progress import CLOCK_SKEW_MS, ShardJob
from shard_coordinator.executor.jobs.records import Start
from shard_coordinator.executor.jobs.tenants import Tenant
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.wire.protocol import JobProgress

_log: Final = logging.getLogger("shard_coordinator.jobs")


def new_jobs_begin_ms(former: Iterable[JobProgress], start: Start) -> int:
    """Return when a shard's new jobs with wakes begin, given the records of the jobs that are gone.

    A key wakes just after a due time, so a job that was renamed or split while it slept would skip
    that run. If the wake was for a job that is gone, the new ones begin just before its due time.
    """
    times_ms = (
        record.next_ms - 1
        for record in (former if start.woken_ms else ())
        if record.next_ms <= min(start.at_ms, start.woken_ms + CLOCK_SKEW_MS)
        and (record.next_ms >= start.woken_ms - CLOCK_SKEW_MS or record_errors.is_failing(record))
    )
    return max(times_ms, default=start.at_ms)


class OwedRuns:
    """The owed runs of one executor's shards. Times are on the leader's clock."""

    def __init__(self, tenants: Mapping[str, Tenant], now_ms: Callable[[], int]) -> None:
        self._tenants: Final = tenants
        self._now_ms: Final = now_ms
        self._used_ms: Final[dict[str, int]] = {}  # the last known use
        self._counted_at: Final[dict[str, float]] = {}  # uses until then are included in it
        self._warned: Final[set[str]] = set()

    def start(self, shard: Shard) -> None:
        """Ignore the uses of the shard's own start."""
        self._counted_at.setdefault(shard.key, shard.activity.asked_at)

    def resume(self, shard: Shard, started_ms: int, used_ms: int) -> None:
        """Take the last use before this run, or 0, once the shard's jobs are planned."""
        latest_ms = self._after_runs(shard.key, started_ms)
        self._used_ms.setdefault(shard.key, min(used_ms or latest_ms, latest_ms))

    def follow_clock(self) -> None:
        """Date back the uses under a clock that was ahead, or runs would be owed until then."""
        now_ms = self._now_ms()
        for key, used_ms in self._used_ms.items():
            self._used_ms[key] = min(used_ms, self._after_runs(key, now_ms))

    def _after_runs(self, key: str, at_ms: int) -> int:
        return max([at_ms, *(job.record.due_ms for job in self._tenants[key].jobs)])

    def forget(self, key: str) -> None:
        """Drop a shard that has stopped."""
        self._used_ms.pop(key, None)
        self._counted_at.pop(key, None)

    def used_ms(self, shard: Shard) -> int:
        """Return the shard's last use, or 0 if its records have not arrived."""
        key, activity = shard.key, shard.activity
        if key in self._used_ms and (asked_at := activity.asked_at) > self._counted_at[key]:
            at_ms = self._now_ms() - int(1000 * (activity.clock() - asked_at))
            self._used_ms[key] = max(self._used_ms[key], self._after_runs(key, at_ms))
            self._counted_at[key] = asked_at
        return self._used_ms.get(key, 0)

    def wake_in_s(self, shard: Shard) -> float | None:
        """Return the seconds until the next owed run of a job with `wakes=True`."""
        if shard.key in self._tenants and shard.key not in self._used_ms:
            return 0.0  # its records have not arrived
        times_ms = [job.ready_ms for job in self._owed(shard) if job.definition.wakes]
        return (min(times_ms) - self._now_ms()) / 1000 if times_ms else None

    def warn_of_skipped(self, shard: Shard) -> None:
        """Warn once for each job whose run an ending shard will miss, unless the program knows."""
        for job in self._owed(shard):
            name = job.definition.name
            if job.definition.wakes is None and name not in self._warned:
                self._warned.add(name)
                hint = (
                    "the shard has ended before the job's next run; pass wakes=True or wakes=False"
                )
                _log.warning("job_run_skipped job=%s shard=%r hint=%s", name, shard.key, hint)

    def _owed(self, shard: Shard) -> list[ShardJob]:
        tenant, used_ms = self._tenants.get(shard.key), self.used_ms(shard)
        jobs = [] if tenant is None else tenant.jobs
        return [job for job in jobs if not job.is_off and job.record.due_ms <= used_ms]
