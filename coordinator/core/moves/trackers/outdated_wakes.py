"""Finds the sleeping keys that would wake too late, because a deploy has changed their jobs.

Executors own the schedules, so each says by when its jobs are due for any key. The latest of those
times counts. That is the old schedule's until its last executor has left, so a canary wakes nobody.
A key that owes a job, and sleeps beyond that time, is woken. Its owner then sets the new wake.
"""

from collections.abc import Collection, Mapping
from itertools import islice
from typing import Final, NamedTuple

from coordinator.core.model.jobs import CLOCK_SKEW_MS
from coordinator.core.model.wakes import Wake
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.time_order import Entry

READ_MAX: Final = 2_000
"""Sleeping keys in one step. A million take two minutes."""


class Schedules(NamedTuple):
    """What one executor, or all of them, have said about their jobs."""

    at_ms: int
    due_by_ms: Mapping[str, int]
    """For each job that wakes keys, a time after `at_ms` by which it is due for every key."""
    jobs: Collection[str]
    """The names of the other jobs. It may have those too."""


class OutdatedWakes:
    """One pass over the later wakes follows each election, and each change of the executors."""

    def __init__(self) -> None:
        self._reports: dict[str, Schedules] = {}  # by incarnation
        self._searched: set[str] = set()  # the incarnations at the beginning of the last pass
        self._next: Entry | None = None  # during a pass

    @property
    def is_searching(self) -> bool:
        """Whether a pass is under way."""
        return self._next is not None

    def record(self, namespace: NamespaceState, incarnation: str, report: Schedules) -> bool:
        """Keep an executor's report. Return whether it is its first."""
        is_first = incarnation not in self._reports
        self._reports[incarnation] = report
        if len(self._reports) > 2 * len(namespace.executors):
            live = _incarnations(namespace)
            self._reports = {one: kept for one, kept in self._reports.items() if one in live}
        return is_first

    def begin_if_due(self, namespace: NamespaceState) -> None:
        """Begin a pass, if the executors have changed and all have reported."""
        if self.is_searching or not self._reports:
            return
        live = _incarnations(namespace)
        if live != self._searched and live <= self._reports.keys():
            self._searched, self._next = live, (0, "")

    def take(self, namespace: NamespaceState, count: int) -> list[str]:
        """Continue the pass, and return up to `count` keys to wake."""
        if self._next is None or count <= 0:
            return []
        agreed, wakes, keys = self._agreed(namespace), namespace.wakes, list[str]()
        if agreed is None:
            self._searched, self._next = set(), None
            return []
        if not agreed.due_by_ms:
            self._next = None
            return []
        first = (min(agreed.due_by_ms.values()) + CLOCK_SKEW_MS, "")
        entries = wakes.asleep.starting_at(*max(first, self._next))
        for at_ms, key in islice(entries, READ_MAX):
            if _is_outdated(wakes.by_key[key], at_ms, agreed):
                keys.append(key)
                if len(keys) == count:
                    break
        self._next = next(entries, None)
        return keys

    def _agreed(self, namespace: NamespaceState) -> Schedules | None:
        """Combine the reports, unless one is missing. A rollback thus ends a pass at once."""
        live = _incarnations(namespace)
        if not live or not live <= self._reports.keys():
            return None
        reports = [self._reports[one] for one in live]
        waking = set.intersection(*(set(report.due_by_ms) for report in reports))
        return Schedules(
            min(report.at_ms for report in reports),
            {job: max(report.due_by_ms[job] for report in reports) for job in waking},
            {job for report in reports for job in (*report.jobs, *report.due_by_ms)},
        )


def _incarnations(namespace: NamespaceState) -> set[str]:
    return {record.incarnation for record in namespace.executors.values()}


def _is_outdated(wake: Wake, at_ms: int, agreed: Schedules) -> bool:
    if not wake.used_ms:
        return False
    owed = [one for one in wake.jobs if one.due_ms <= wake.used_ms and not one.is_off]
    jobs = {one.job for one in owed}
    if any(one.job not in agreed.jobs and one.next_ms >= at_ms - CLOCK_SKEW_MS for one in owed):
        # It sleeps for a job that is gone. The jobs that it has never had take that one's place.
        jobs |= agreed.due_by_ms.keys() - {one.job for one in wake.jobs}
    # With `every`, a key that was used after the report can be due that much later.
    latest_ms = at_ms - CLOCK_SKEW_MS - max(0, wake.used_ms - agreed.at_ms)
    return any(wake.used_ms < agreed.due_by_ms.get(job, 0) < latest_ms for job in jobs)
