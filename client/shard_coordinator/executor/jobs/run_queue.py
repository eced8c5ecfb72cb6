"""Orders an executor's runs, the longest overdue first. It does no I/O."""

import heapq
import itertools
from collections.abc import Iterator
from typing import Final

from shard_coordinator.executor.jobs.progress import ShardJob

_Entry = tuple[int, int, ShardJob]  # the number keeps equal times in the order of arrival


class RunQueue:
    """The jobs that wait for their `ready_ms`, or for a free slot."""

    def __init__(self) -> None:
        self._regular: Final[list[_Entry]] = []
        self._retries: Final[list[_Entry]] = []
        self._current: Final[dict[ShardJob, _Entry]] = {}  # other entries of the heaps are void
        self._numbers: Final = itertools.count()

    def put(self, job: ShardJob) -> None:
        """Add a job, or move it to its new time."""
        entry = self._current[job] = (job.ready_ms, next(self._numbers), job)
        heapq.heappush(self._retries if job.failed else self._regular, entry)

    def discard(self, job: ShardJob) -> None:
        """Remove a job, if it is queued."""
        self._current.pop(job, None)
        if len(self._regular) + len(self._retries) > 2 * len(self._current):
            for heap in (self._regular, self._retries):
                heap[:] = sorted(filter(self._is_current, heap))

    def _is_current(self, entry: _Entry) -> bool:
        return self._current.get(entry[2]) is entry

    def first(self, *, with_retries: bool) -> ShardJob | None:
        """Return the job with the earliest time."""
        heaps = (self._regular, self._retries) if with_retries else (self._regular,)
        for heap in heaps:
            while heap and not self._is_current(heap[0]):
                heapq.heappop(heap)
        heads = [heap[0] for heap in heaps if heap]
        return min(heads)[2] if heads else None

    def overdue(self, now_ms: int) -> Iterator[ShardJob]:
        """Yield the jobs whose time has come, except retries. It visits no others."""
        heap, indexes = self._regular, [0]
        for index in indexes:
            if index < len(heap) and heap[index][0] <= now_ms:
                indexes += (2 * index + 1, 2 * index + 2)
                if self._is_current(heap[index]):
                    yield heap[index][2]
