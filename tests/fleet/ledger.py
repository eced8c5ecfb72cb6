"""Records shard starts and stops as the simulated executors see them.

Nothing here comes from the coordinator, so the figures do not depend on what it believes. A shard
is *down* while no executor does its work.

The fleet scenarios judge the balancer and failover by these figures.
"""

from collections import Counter, defaultdict
from collections.abc import Container, Hashable
from typing import NamedTuple

from shard_coordinator import Shard


class FailedStart(NamedTuple):
    """An assignment whose start failed. The kit's own retries keep the epoch, and so count once."""

    key: str
    epoch: int


class Job(NamedTuple):
    """A job of the ordinary fleet. The jobs of one queue are done in order."""

    key: str
    queue: int
    position: int


class Ledger:
    """The moves, failures and downtime of one fleet.

    A `process` is any object that identifies one run of an executor.
    """

    def __init__(self) -> None:
        self.moves_by_shard: Counter[str] = Counter()
        """A move is a completed start in another process than the shard's previous one."""
        self.failed_starts: set[FailedStart] = set()
        self.stop_count = 0
        self.cut_job_count = 0
        """The executors themselves update `failed_starts`, `stop_count` and `cut_job_count`."""
        self.attempts_by_shard: Counter[str] = Counter()
        self.repeated_job_count = 0
        self.double_owner_count = 0
        self.down_since_by_shard: dict[str, float] = {}
        self.most_shards_down = 0
        """The largest number of shards that were down at the same time."""
        self._holders_by_shard: defaultdict[str, dict[Hashable, Shard]] = defaultdict(dict)
        """The processes that have begun to start a shard and not finished stopping it."""
        self._ended_downtime_s: defaultdict[str, float] = defaultdict(float)
        self._next_positions: Counter[tuple[str, int]] = Counter()
        self._last_process_by_shard: dict[str, Hashable] = {}

    def reset(self, now: float) -> None:
        """Count from now. Double owners are never forgotten."""
        self.moves_by_shard.clear()
        self.failed_starts.clear()
        self.stop_count = self.cut_job_count = self.repeated_job_count = 0
        self.down_since_by_shard = dict.fromkeys(self.down_since_by_shard, now)
        self.most_shards_down = len(self.down_since_by_shard)
        self._ended_downtime_s.clear()

    def record_acquired(self, process: Hashable, shard: Shard) -> None:
        """Record that a start begins. It is a double owner if another holder still has a lease."""
        self.attempts_by_shard[shard.key] += 1
        holders = self._holders_by_shard[shard.key]
        if any(held.lease_left_s > 0.0 for held in holders.values()):
            self.double_owner_count += 1
        holders[process] = shard

    def record_released(self, process: Hashable, key: str) -> None:
        """Record that the process has finished stopping the shard, or has failed to start it."""
        del self._holders_by_shard[key][process]

    def record_up(self, process: Hashable, key: str, now: float) -> None:
        """Record that the shard runs in this process from now on."""
        self._ended_downtime_s[key] += now - self.down_since_by_shard.pop(key, now)
        if self._last_process_by_shard.get(key, process) is not process:
            self.moves_by_shard[key] += 1
        self._last_process_by_shard[key] = process

    def record_down(self, key: str, now: float) -> None:
        """Record that no process runs the shard from now on."""
        self.down_since_by_shard.setdefault(key, now)
        self.most_shards_down = max(self.most_shards_down, len(self.down_since_by_shard))

    def record_job_done(self, job: Job) -> None:
        """Record that a job has run to its end, perhaps not for the first time."""
        if job.position < self._next_positions[job.key, job.queue]:
            self.repeated_job_count += 1
        else:
            self._next_positions[job.key, job.queue] = job.position + 1

    def downtime_s(self, now: float, except_for: Container[str]) -> float:
        """Return the time for which shards have been down, summed over the shards."""
        ongoing = [(key, now - since) for key, since in self.down_since_by_shard.items()]
        periods = [*self._ended_downtime_s.items(), *ongoing]
        return sum(seconds for key, seconds in periods if key not in except_for)
