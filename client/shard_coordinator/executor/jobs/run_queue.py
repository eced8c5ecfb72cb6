"""Decides which run gets an executor's next slot: the longest overdue. It does no I/O.

Two limits keep runs that hang or fail slowly from stopping the others. Retries get at most half of
the slots, and one slot stays free while any job has no run.

A long burst of one job would still make a more frequent job skip due times. A run that has waited
for half of its period therefore goes first, until its job has half of the slots. So does the lookup
of a schedule, whose period is not known yet.
"""

import heapq
import itertools
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

from shard_coordinator.executor.jobs.progress import OFF_MS, ShardJob

_Entry = tuple[int, int, ShardJob]  # the number keeps equal times in the order of arrival


class _Kind(NamedTuple):
    job: str
    is_retry: bool


class RunQueue:
    """The jobs that wait for their `ready_ms`, or for a free slot."""

    def __init__(self, slots: int, job_names: Collection[str]) -> None:
        self._slots, self._job_names = slots, job_names
        self._heaps: Final = defaultdict[_Kind, list[_Entry]](list)
        self._current: Final[dict[ShardJob, _Entry]] = {}  # other entries of the heaps are void
        self._numbers: Final = itertools.count()

    def put(self, job: ShardJob) -> None:
        """Add a job, or move it to its new time."""
        if job.ready_ms == OFF_MS:
            self.discard(job)
            return
        entry = self._current[job] = (job.ready_ms, next(self._numbers), job)
        is_retry = job.failed is not None and job.requested_ms is None
        heapq.heappush(self._heaps[_Kind(job.definition.name, is_retry)], entry)

    def discard(self, job: ShardJob) -> None:
        """Remove a job, if it is queued."""
        self._current.pop(job, None)
        if sum(map(len, self._heaps.values())) > 2 * len(self._current):
            for heap in self._heaps.values():
                heap[:] = sorted(filter(self._is_current, heap))

    def _is_current(self, entry: _Entry) -> bool:
        return self._current.get(entry[2]) is entry

    def _heads(self) -> Iterator[tuple[_Entry, _Kind]]:
        for kind, heap in self._heaps.items():
            while heap and not self._is_current(heap[0]):
                heapq.heappop(heap)
            if heap:
                yield heap[0], kind

    def next_beside(self, running: Collection[ShardJob], now_ms: int) -> ShardJob | None:
        """Return the job to run next beside these, even if its time has not come."""
        if (free := self._slots - len(running)) <= 0:
            return None
        active = Counter(one.definition.name for one in running)
        reserved = min(len(self._job_names) - len(active), 1, self._slots // 2)
        may_retry = 2 * sum(one.failed is not None for one in running) < self._slots

        def rank(head: tuple[_Entry, _Kind]) -> tuple[bool, _Entry]:
            entry, kind = head
            job = entry[2]
            period_ms = 0 if job.schedule is None else job.schedule.period_ms
            can_wait = kind.is_retry or 2 * (now_ms - job.ready_ms) < period_ms
            return can_wait or active[kind.job] >= self._slots // 2, entry

        for (_, _, job), kind in sorted(self._heads(), key=rank):
            if kind.job not in active:
                return job
            if free > reserved and (may_retry or not kind.is_retry):
                return job
        return None

    def first_times_ms(self) -> list[int]:
        """Return each job's earliest time, except for retries."""
        return [entry[0] for entry, kind in self._heads() if not kind.is_retry]

    def overdue(self, now_ms: int) -> Iterator[ShardJob]:
        """Yield the jobs whose time has come, except retries. It visits no others."""
        for kind, heap in self._heaps.items():
            indexes = [] if kind.is_retry else [0]
            for index in indexes:
                if index < len(heap) and heap[index][0] <= now_ms:
                    indexes += (2 * index + 1, 2 * index + 2)
                    if self._is_current(heap[index]):
                        yield heap[index][2]
