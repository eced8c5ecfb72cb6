"""Orders the checks that come ahead of due times; see `off_checks.py`. It does no I/O."""

import heapq
import itertools
from typing import Final

from shard_coordinator.executor.jobs.progress import ShardJob

_Entry = tuple[int, int, ShardJob]  # the number keeps equal times in the order of arrival


class CheckQueue:
    """The time of each queued job's next check."""

    def __init__(self) -> None:
        self._heap: list[_Entry] = []
        self._current: Final[dict[ShardJob, _Entry]] = {}  # other entries of the heap are void
        self._numbers: Final = itertools.count()

    def put(self, job: ShardJob, now_ms: int) -> None:
        """Plan the job's next check, if it needs one."""
        self.discard(job)
        if (at_ms := job.check_time_ms(now_ms)) is not None:
            entry = self._current[job] = (at_ms, next(self._numbers), job)
            heapq.heappush(self._heap, entry)

    def discard(self, job: ShardJob) -> None:
        """Drop the job's check, if it has one."""
        if self._current.pop(job, None) and len(self._heap) > 2 * len(self._current):
            self._heap = sorted(self._current.values())

    def first(self) -> tuple[int, ShardJob] | None:
        """Return the earliest time, and its job."""
        while self._heap:
            at_ms, _, job = entry = self._heap[0]
            if self._current.get(job) is entry:
                return at_ms, job
            heapq.heappop(self._heap)
        return None
