"""Tracks when executor leases expire on the leader.

All times are the leader's monotonic seconds. Clocks of two machines are never compared: the
executor counts its own, shorter lease from the moment it sent the heartbeat.
"""

from collections.abc import Iterable, KeysView
from dataclasses import dataclass, field
from heapq import heappop, heappush
from math import inf
from typing import Final

EXPIRY: Final = "expiry"
"""Identifies the proposal that closes an expired lease."""


@dataclass(slots=True)
class _Lease:
    """The lease of one incarnation."""

    deadline: float
    renewed_at: float
    is_crash_counted: bool = False
    exit_reported_at: float = -inf
    closers: list[object] = field(default_factory=list)
    """In-flight proposals that would end the lease. Any of them blocks renewal."""


class LeaseTracker:
    """The leases of one namespace, by (executor, incarnation).

    A superseded incarnation keeps its lease until `forget` is called. Its successor may start only
    after the superseded incarnation has expired, left or acknowledged.
    """

    def __init__(self, clock_error: float = 0.01) -> None:
        # Leases are lengthened to allow for clock drift. The default of 1 % is a hundred times the
        # drift of a hardware clock, because a migrating VM's clock may drift more.
        self._stretch = 1.0 + clock_error
        self._leases: dict[tuple[str, str], _Lease] = {}
        self._incarnations: dict[str, list[str]] = {}
        self._heard_at: dict[str, float] = {}
        self._exited: set[str] = set()
        """Executors whose only process is known to have exited. They count as silent."""
        self._shortest_s = inf
        """A lower bound on `_length_s` of every other executor."""
        # A lease's valid queue entry is the one whose deadline is in _queued. An entry may be
        # earlier than its lease (renewals do not touch the queue), never later.
        self._queue: list[tuple[float, str, str]] = []
        self._queued: dict[tuple[str, str], float] = {}

    def __len__(self) -> int:
        return len(self._leases)

    def __contains__(self, executor: str) -> bool:
        return executor in self._incarnations

    def names(self) -> KeysView[tuple[str, str]]:
        """Executor and incarnation of each lease."""
        return self._leases.keys()

    def begin_term(self, executors: Iterable[tuple[str, str]], ttl_s: float, now: float) -> None:
        """Give every listed incarnation a full lease from `now`.

        The previous leader may have renewed any of them until this moment.
        """
        self._leases.clear()
        self._incarnations.clear()
        self._heard_at.clear()
        self._exited.clear()
        self._queue.clear()
        self._queued.clear()
        self._shortest_s = inf
        for executor, incarnation in executors:
            self.renew(executor, incarnation, ttl_s, now)

    def renew(self, executor: str, incarnation: str, ttl_s: float, received_at: float) -> bool:
        """Renew a lease. Return False if the incarnation is being closed.

        A deadline never moves back, even if `ttl_s` has become shorter.
        """
        name = (executor, incarnation)
        lease = self._leases.get(name)
        if lease is not None and lease.closers:
            return False
        self._exited.discard(executor)
        heard_at = self._heard_at[executor] = max(
            self._heard_at.get(executor, received_at), received_at
        )
        deadline = self.lease_end(received_at, ttl_s)
        if lease is None:
            self._leases[name] = _Lease(deadline, received_at)
            self._incarnations.setdefault(executor, []).append(incarnation)
            self._enqueue(deadline, name)
        else:
            lease.deadline = max(lease.deadline, deadline)
            lease.renewed_at = max(lease.renewed_at, received_at)
        length_s = ttl_s if received_at == heard_at else self._length_s(executor)
        self._shortest_s = min(self._shortest_s, length_s)
        return True

    def backdate(self, executor: str, incarnation: str, ttl_s: float, renewed_by: float) -> None:
        """Shorten a lease from `begin_term` that was provably not renewed after `renewed_by`."""
        if self.lease_end(renewed_by, ttl_s) < self._leases[executor, incarnation].deadline:
            self.forget(executor, incarnation)
            self.renew(executor, incarnation, ttl_s, renewed_by)

    def end(self, executor: str, incarnation: str, now: float) -> None:
        """End the lease of an incarnation whose process has provably exited."""
        lease = self._leases.get((executor, incarnation))
        if lease is not None and now < lease.deadline:
            lease.deadline = now
            self._enqueue(now, (executor, incarnation))
            if self._incarnations[executor] == [incarnation]:
                self._exited.add(executor)

    def record_exit(self, executor: str, incarnation: str, now: float) -> None:
        """Note that an incarnation's process has provably exited, even if its lease stays."""
        if (lease := self._leases.get((executor, incarnation))) is not None:
            lease.exit_reported_at = now

    def has_exited(self, executor: str, incarnation: str) -> bool:
        """Whether an exit was reported, and no heartbeat has contradicted that."""
        lease = self._leases.get((executor, incarnation))
        return lease is not None and lease.exit_reported_at >= lease.renewed_at

    def lease_end(self, received_at: float, ttl_s: float) -> float:
        """When a lease granted at `received_at` has expired even on the slowest clock."""
        return received_at + ttl_s * self._stretch

    def deadline(self, executor: str, incarnation: str) -> float | None:
        """When this incarnation's lease runs out; None if it has none."""
        lease = self._leases.get((executor, incarnation))
        return None if lease is None else lease.deadline

    def forget(self, executor: str, incarnation: str | None = None) -> None:
        """Drop one incarnation's lease, or all of the executor's if `incarnation` is None."""
        known = self._incarnations.get(executor, [])
        for gone in [name for name in known if incarnation in (None, name)]:
            known.remove(gone)
            del self._leases[executor, gone]
        if not known:
            self._incarnations.pop(executor, None)
            self._heard_at.pop(executor, None)
            self._exited.discard(executor)
        else:
            # The remaining incarnation may have a shorter lease.
            self._shortest_s = min(self._shortest_s, self._length_s(executor))

    def expired(self, now: float) -> list[tuple[str, str]]:
        """The expired incarnations, including closing ones, ordered by deadline and name.

        Every call returns them until they are forgotten.
        """
        first = self.next_deadline()
        if first is None or first > now:
            return []
        over = [
            (lease.deadline, *name) for name, lease in self._leases.items() if lease.deadline <= now
        ]
        return [(executor, incarnation) for _, executor, incarnation in sorted(over)]

    def next_deadline(self, after: float | None = None) -> float | None:
        """The earliest deadline, optionally only among those later than `after`.

        With `after=now`, an expiry that the leader cannot act on yet does not keep waking it.
        """
        while self._queue:
            queued_at, executor, incarnation = self._queue[0]
            name = (executor, incarnation)
            lease = self._leases.get(name)
            if lease is not None and lease.deadline == queued_at:
                if after is None or queued_at > after:
                    return queued_at
                return min(
                    (other.deadline for other in self._leases.values() if other.deadline > after),
                    default=None,
                )
            heappop(self._queue)
            if self._queued.get(name) == queued_at:
                del self._queued[name]
                if lease is not None:
                    self._enqueue(lease.deadline, name)
        return None

    def last_heard(self, executor: str) -> float | None:
        """The time of the last heartbeat, or the start of the term; None if unknown."""
        return self._heard_at.get(executor)

    def renewed_at(self, executor: str, incarnation: str, default: float) -> float:
        """Like `last_heard`, for one incarnation."""
        lease = self._leases.get((executor, incarnation))
        return default if lease is None else lease.renewed_at

    def mark_crashed(self, executor: str, incarnation: str, now: float) -> float | None:
        """Return the seconds since the incarnation's last heartbeat, but only at the first call."""
        lease = self._leases.get((executor, incarnation))
        if lease is None or lease.is_crash_counted:
            return None
        lease.is_crash_counted = True
        return max(0.0, now - lease.renewed_at)

    def silent_for(self, executor: str, now: float) -> float | None:
        """Seconds since the executor's last heartbeat, never below 0; None if unknown."""
        heard_at = self._heard_at.get(executor)
        return None if heard_at is None else max(0.0, now - heard_at)

    def is_silent(self, executor: str, ttl_s: float, now: float) -> bool:
        """Whether the executor has exited, or sent no heartbeat for more than half of its lease.

        `ttl_s` is the current lease length. An older, shorter lease counts by its own length,
        because it may expire before half of `ttl_s` has passed.
        """
        heard_at = self._heard_at.get(executor)
        if heard_at is None or executor in self._exited:
            return heard_at is not None
        silent_s = now - heard_at
        if silent_s <= self._fresh_age_s(ttl_s):
            return False
        return silent_s > ttl_s / 2 or silent_s > self._length_s(executor) / 2

    def silent(self, ttl_s: float, now: float) -> set[str]:
        """The executors for which `is_silent` is true."""
        enough_s = self._fresh_age_s(ttl_s)
        quiet = [name for name, heard_at in self._heard_at.items() if now - heard_at > enough_s]
        return {name for name in quiet if self.is_silent(name, ttl_s, now)} | self._exited

    def _fresh_age_s(self, ttl_s: float) -> float:
        """A heartbeat age below which no executor is silent, used as a quick filter.

        It is slightly under half of the shortest lease, to allow for rounding.
        """
        return 0.49 * min(ttl_s, self._shortest_s)

    def _length_s(self, executor: str) -> float:
        """Time from the executor's last heartbeat to its latest deadline; may be negative."""
        leases = (
            self._leases[executor, incarnation] for incarnation in self._incarnations[executor]
        )
        ends_at = max(lease.deadline for lease in leases)
        return (ends_at - self._heard_at[executor]) / self._stretch

    def add_pause(self, gap_s: float) -> None:
        """Extend every lease by the length of a leader stall."""
        if gap_s <= 0.0:
            return
        for lease in self._leases.values():
            lease.deadline += gap_s
        for executor in self._heard_at:
            self._heard_at[executor] += gap_s

    def close(self, executor: str, incarnation: str, by: object = EXPIRY) -> None:
        """Block renewal while an expiry, eviction or supersession is proposed.

        No heartbeat may be acknowledged until the outcome is known. `by` identifies the proposal,
        since several may be in flight.
        """
        lease = self._leases.get((executor, incarnation))
        if lease is not None and by not in lease.closers:
            lease.closers.append(by)

    def reopen(self, executor: str, incarnation: str, by: object = EXPIRY) -> None:
        """Remove a failed proposal. Renewal resumes when none is left."""
        lease = self._leases.get((executor, incarnation))
        if lease is not None and by in lease.closers:
            lease.closers.remove(by)

    def is_closing(self, executor: str, incarnation: str) -> bool:
        """Whether a proposal blocks renewal."""
        lease = self._leases.get((executor, incarnation))
        return lease is not None and bool(lease.closers)

    def _enqueue(self, deadline: float, name: tuple[str, str]) -> None:
        queued_at = self._queued.get(name)
        if queued_at is None or deadline < queued_at:
            self._queued[name] = deadline
            heappush(self._queue, (deadline, *name))
