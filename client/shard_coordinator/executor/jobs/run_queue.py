"""Decides which run gets an executor's next slot: the longest overdue. It does no I/O.

Two limits keep runs that hang or fail slowly from stopping the others. Retries get at most half of
the slots, and up to half are reserved for jobs that have no run: one for each job that is due
often, and one between all rare jobs. A slot for each monthly job would slow down every burst.

A long burst of one job would still make a more frequent job skip due times. A run that has waited
for half of its period therefore goes first, until its job has half of the slots. So does the lookup
of a schedule, whose period is not known yet.

Somebody waits for a requested run, so it goes before all others. Once its job has over half of the
slots, it yields to those urgent runs, or a request for every tenant would make other jobs skip.
"""

import enum
import heapq
import itertools
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

from shard_coordinator.executor.jobs.progress import OFF_MS, ShardJob

_RARE_PERIOD_MS: Final = 86_400_000

_Entry = tuple[int, int, ShardJob]  # the number keeps equal times in the order of arrival


class _Kind(NamedTuple):
    job: str
    is_retry: bool
    is_requested: bool
    is_due_often: bool


class _Rank(enum.IntEnum):
    REQUESTED = enum.auto()
    URGENT = enum.auto()
    REQUESTED_IN_BURST = enum.auto()
    ORDINARY = enum.auto()


class RunQueue:
    """The jobs that wait for their `ready_ms`, or for a free slot."""

    def __init__(self, slots: int, job_names: Collection[str]) -> None:
        self._slots, self._job_names = slots, job_names
        self._heaps: Final = defaultdict[_Kind, list[_Entry]](list)
        self._current: Final[dict[ShardJob, _Entry]] = {}  # other entries of the heaps are void
        self._numbers: Final = itertools.count()

    def put(self, job: ShardJob) -> None:
        """Add a job, or move it to its new time."""
        self.discard(job)
        if job.ready_ms != OFF_MS:
            entry = self._current[job] = (job.ready_ms, next(self._numbers), job)
            heapq.heappush(self._heaps[_kind_of(job)], entry)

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
        heads = sorted(
            (self._rank(entry[2], kind, active[kind.job], now_ms), entry, kind)
            for entry, kind in self._heads()
        )
        with_own_slot = {kind.job for _, _, kind in heads if kind.is_due_often} - active.keys()
        has_idle_rare_job = len(active) + len(with_own_slot) < len(self._job_names)
        reserved = min(len(with_own_slot) + has_idle_rare_job, self._slots // 2)
        may_retry = 2 * sum(one.failed is not None for one in running) < self._slots
        for _, (_, _, job), kind in heads:
            if kind.job in active:
                may_begin = free > reserved and (may_retry or not kind.is_retry)
            else:  # a rare job may take only one of the reserved slots
                may_begin = kind.job in with_own_slot or free >= reserved
            if may_begin:
                return job
        return None

    def _rank(self, job: ShardJob, kind: _Kind, active: int, now_ms: int) -> _Rank:
        waited_ms, half = now_ms - job.ready_ms, self._slots // 2
        if kind.is_requested and waited_ms >= 0:
            return _Rank.REQUESTED if active <= half else _Rank.REQUESTED_IN_BURST
        can_wait = kind.is_retry or 2 * waited_ms < _period_ms(job)
        return _Rank.ORDINARY if can_wait or active >= half else _Rank.URGENT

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


def _period_ms(job: ShardJob) -> int:
    return 0 if job.schedule is None else job.schedule.period_ms


def _kind_of(job: ShardJob) -> _Kind:
    is_requested = job.requested_ms is not None
    return _Kind(
        job.definition.name,
        is_retry=job.failed is not None and not is_requested,
        is_requested=is_requested,
        is_due_often=_period_ms(job) < _RARE_PERIOD_MS,
    )
