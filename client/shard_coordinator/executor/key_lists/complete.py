"""The list of `Executor(keys=...)`, which names every shard that the executor may run.

A key is *unlisted* if it has a shard, but this executor's list lacks it. Heartbeats report such
keys, and the leader answers whether another executor lists them. What happens to an unlisted key
that is assigned here depends on that answer, and on whether its shard has started:

    The key is           Not started                      Started
    not yet answered     waits, and is declined           runs
    listed elsewhere     waits, and is declined           is declined after `_DECLINE_INTERVALS`,
                                                          and ends if it then cannot move
    listed nowhere       ends                             ends
      but held           starts                           runs
      but not removable  starts, unless `StrictKeys`      is asked to end again later

- *Declined*: the leader is asked to move the shard to an executor that lists it.
- *Held*: the key vanished with most others, so the list is probably wrong. See `holds.py`.
- *Not removable*: the coordinator has refused to end the shard, as it does for a pinned one.

A shard ends only once two reads have lacked its key: see `Missing` in `follower.py`. No shard
starts before the first read, but if that fails or is overdue, all do until a read succeeds.

Versions are compared in memory, so a change while no executor runs ends no park.
"""

import asyncio
import contextlib
import enum
import logging
import math
from collections.abc import Mapping
from itertools import filterfalse
from typing import Final, override

from msgspec import UNSET
from msgspec.structs import replace

from shard_coordinator import errors
from shard_coordinator.executor.components import Components
from shard_coordinator.executor.key_lists.follower import READ_EVERY_S, KeyFollower
from shard_coordinator.executor.key_lists.listing import Changes, missing_from
from shard_coordinator.executor.key_lists.reports import ListReports
from shard_coordinator.executor.key_lists.source import KeySource, StrictKeys
from shard_coordinator.executor.key_lists.versions import VersionChanges
from shard_coordinator.executor.session.retirement import BATCH_MAX
from shard_coordinator.executor.shards.events import TimePassed
from shard_coordinator.network import proxies
from shard_coordinator.ownership.participants import Participant
from shard_coordinator.routing.router import Router
from shard_coordinator.wire.protocol import FinishRef, Heartbeat, HeartbeatAnswer

_log: Final = logging.getLogger("shard_coordinator.keys")

MOVE_TIMEOUT_S: Final = 30.0  # the executors that list a declined key may be drained or full
# Every other executor has read its list again after this many intervals. Until then, a removal or
# a correction looks like a difference between the lists.
_DECLINE_INTERVALS: Final = 1.5
_TABLE_TIMEOUT_S: Final = 1.0
FIRST_READ_WAIT_S: Final = 5.0  # how long starts wait for the first list
_OVERDUE_MIN_S: Final = 1.0  # a read is overdue after this, and twice the time of the one before


class _FirstRead(enum.Enum):
    """Whether the executor has a list yet."""

    AWAITED = enum.auto()  # no shard starts
    FAILED = enum.auto()  # or is overdue; every shard starts
    SUCCEEDED = enum.auto()  # a later read that fails keeps the last list


class CompleteList(KeyFollower, Participant):
    """Lets an executor run only its listed keys, and restarts those whose version changes."""

    def __init__(
        self, source: KeySource, router: Router, interval_s: float, components: Components
    ) -> None:
        if not 0.0 < interval_s < math.inf:
            raise ValueError(f"the time between reads must be more than 0 s, got {interval_s!r}")
        super().__init__(source, router, interval_s)
        self._runner: Final = components.runner
        self._heartbeats: Final = components.heartbeats
        self._retirements: Final = components.retirements
        self._is_strict: Final = isinstance(source, StrictKeys)
        self._reports: Final = ListReports()
        self._first_read = _FirstRead.AWAITED
        self._overdue_s = FIRST_READ_WAIT_S
        self._versions: Final = VersionChanges(interval_s)
        # These three have only unlisted keys that are assigned to this executor.
        self._waiting_keys: set[str] = set()  # `_may_start` has prevented their start
        self._unremovable_keys: set[str] = set()
        self._last_versions: dict[str, object] = {}  # from when they were listed
        self._unlisted_in_table: set[str] = set()  # of all executors
        self._last_comparison: object = None  # for which that set is valid
        self._runner.participants.add(self)

    @override
    def is_kept(self, _key: str, /) -> bool:
        return True

    @override
    def warning(self) -> str:
        return self.problems.text()

    @override
    def notice(self) -> str:
        return self._versions.notice

    @override
    def add_to(self, heartbeat: Heartbeat) -> Heartbeat:
        return replace(heartbeat, key_list=self._reports.build() or UNSET)

    @override
    def follow(self, heartbeat: Heartbeat, response: HeartbeatAnswer) -> None:
        if heartbeat.key_list is not UNSET:
            now = asyncio.get_running_loop().time()
            self._reports.record_response(heartbeat.key_list, set(response.listed_elsewhere), now)
            self._start_allowed()

    def setup_problem(self) -> str:
        """Return what suggests that this executor's settings keep it from following the list."""
        if not self._has_list:
            return "the keys have not been read"
        if proxies.is_denial(self._router.last_error):
            return "a proxy denies access to the routing table"
        if isinstance(self._router.last_error, errors.Forbidden | errors.Unauthenticated):
            return "the token may not create shards; use one with the worker role"
        return ""

    @property
    def _has_list(self) -> bool:
        return self._first_read is _FirstRead.SUCCEEDED

    def _is_allowed(self, key: str) -> bool:
        # Without any list, an outage of the list's source would stop every restarted executor.
        if key in self or self._first_read is _FirstRead.FAILED:
            return True
        must_stay = key in self._holds.held_keys or key in self._unremovable_keys
        return must_stay and key in self._reports.listed_nowhere

    @override
    def may_start(self, key: str, /) -> bool:
        if self._is_allowed(key):
            return True
        if key not in self._waiting_keys:
            self._waiting_keys.add(key)
            self._read_due.set()  # the key may be newer than the list
        return False

    def _start_allowed(self) -> None:
        if allowed := set(filter(self._is_allowed, self._waiting_keys)):
            self._waiting_keys -= allowed
            self._runner.observe_lease()
            self._runner.feed(TimePassed())
            if not self._waiting_keys:
                self._read_due.clear()

    def _assigned(self) -> Mapping[str, tuple[int, str]]:
        """Return the epoch and desired state of each key that is assigned to this executor."""
        assigned = self._runner.reconciler.assigned
        return {} if assigned is None else assigned.entries

    async def _timed_read(self) -> Changes | None:
        """Read the list, and report it as stale while that takes unusually long."""
        loop = asyncio.get_running_loop()
        began_at, timer = loop.time(), loop.call_later(self._overdue_s, self._stop_waiting)
        try:
            changes = await self._read()
        finally:
            timer.cancel()
        if changes is not None:
            self._overdue_s = max(_OVERDUE_MIN_S, 2.0 * (loop.time() - began_at))
        return changes

    def _stop_waiting(self) -> None:
        if self._has_list:
            self._set_stale(is_stale=True)
        else:
            self._first_read = _FirstRead.FAILED
            self._start_allowed()

    def _set_stale(self, *, is_stale: bool) -> None:
        if is_stale != self._reports.is_stale:
            self._reports.is_stale = is_stale
            self._heartbeats.send_now()

    async def _update(self) -> None:
        loop = asyncio.get_running_loop()
        assigned_before, began_at = self._assigned(), loop.time()
        changes = await self._timed_read()
        if changes is not None:
            self._restart_updated(changes)
            self._first_read = _FirstRead.SUCCEEDED
        elif not self._has_list:
            self._first_read = _FirstRead.FAILED
        self._start_allowed()
        if not self._has_list:
            self._set_stale(is_stale=False)  # it runs whatever it gets
            return
        with contextlib.suppress(errors.TimedOut):
            await self._router.ready(_TABLE_TIMEOUT_S)
        await self._compare_with_table()
        assigned, now = self._assigned(), loop.time()
        unlisted_here = set(filterfalse(self._listing.versions.__contains__, assigned))
        unlisted = unlisted_here | self._unlisted_in_table
        self._forget_all_but(unlisted_here)
        # A key that was assigned during the read may be newer than the list.
        missing_here = {key for key in unlisted_here if key in assigned_before}
        self._report(missing_here, unlisted, began_at)
        self._set_stale(is_stale=changes is None)
        if changes is None:
            return  # no shard ends because of an old list
        if not self._is_strict and self._holds.is_starting_up(now):
            running = len(self._table) + sum(not self._table.has_entry(key) for key in assigned)
            self._holds.compare_with_running(unlisted, running, len(self._listing.versions), now)
        self._record_unlisted(unlisted, missing_here, now)
        self._end_started(now)
        await self._end_waiting(assigned, now)

    def _forget_all_but(self, keys: set[str]) -> None:
        self._waiting_keys &= keys
        self._unremovable_keys &= keys
        self._last_versions = {k: v for k, v in self._last_versions.items() if k in keys}

    def _pause_s(self) -> float:
        confirmed = {key for key, missing in self._missing.items() if missing.is_confirmed}
        if self._waiting_keys - confirmed:  # their shards count as starting until the next read
            return min(self._interval_s, READ_EVERY_S)
        return self._interval_s

    async def _compare_with_table(self) -> None:
        if self._last_comparison != self._comparison():
            self._last_comparison = self._comparison()
            unlisted = await missing_from(self._listing.versions, self._table.owned_keys())
            self._unlisted_in_table = set(unlisted)

    def _restart_updated(self, changes: Changes) -> None:
        updated = set(changes.updated)
        if changes.added:  # a key can have been running while it was unlisted
            for key in changes.added.intersection(self._runner.reconciler.held()):
                if self._last_versions.get(key) != self._listing.versions[key]:
                    updated.add(key)
        if self._has_list:  # a parked key has returned to the list
            updated.update(filter(self._table.is_parked, changes.added))
        self._last_versions |= changes.removed
        restarted = filter(self._runner.reconciler.is_assigned, changes.updated)
        self._versions.record_read(restarted, asyncio.get_running_loop().time())
        for key in sorted(updated):
            is_assigned = self._runner.reconciler.is_assigned(key)
            if is_assigned:
                _log.info("key_version_changed shard=%r", key)
            self._runner.restart(key)
            if is_assigned or not self._table.has_entry(key):  # it may be parked, or await a retry
                self._reports.add_updated(key)
                self._heartbeats.send_now()

    def _report(self, missing_here: set[str], unlisted: set[str], read_at: float) -> None:
        reports = self._reports
        has_news = reports.set_unlisted(self._listing.digest, missing_here, unlisted - missing_here)
        declined = sorted(
            key
            for key in missing_here
            if key in self._waiting_keys or read_at >= self._decline_at(key)
        )
        if has_news or declined != reports.declined:
            self._heartbeats.send_now()
        reports.declined = declined

    def _decline_at(self, key: str) -> float:
        """Return when to decline a started shard. That is never, if no other executor lists it."""
        since = self._reports.listed_elsewhere_at.get(key, math.inf)
        return since + _DECLINE_INTERVALS * self._interval_s

    def _end_started(self, now: float) -> None:
        if not self._missing:
            return
        for shard in self._runner.lookups.granted():
            if not self._may_end(shard.key, now):
                continue
            # The key is declined only at the next read, which can be an interval later.
            is_overdue = now - self._interval_s - MOVE_TIMEOUT_S >= self._decline_at(shard.key)
            cannot_move = is_overdue and not self._runner.reconciler.is_awaited(shard.key)
            if shard.key in self._reports.listed_nowhere or cannot_move:
                self._finish(shard, now)

    async def _end_waiting(self, assigned: Mapping[str, tuple[int, str]], now: float) -> None:
        waiting = [key for key in self._missing if key in self._waiting_keys]
        self.problems.set_keys(
            "keys_not_started",
            [key for key in waiting if now >= self._missing[key].since + MOVE_TIMEOUT_S],
            "not in this executor's list, and can neither move nor end",
        )
        refs = [
            FinishRef(key, assigned[key][0])
            for key in waiting
            if key in self._reports.listed_nowhere and self._may_end(key, now)
        ]
        for start in range(0, len(refs), BATCH_MAX):
            batch = refs[start : start + BATCH_MAX]
            answer = await self._retirements.request_finish(batch)
            if answer is None:
                return
            for ref in batch:
                if ref.key not in answer.kept:
                    del self._missing[ref.key]  # another lookup may create it again
                elif not self._is_strict:
                    self._unremovable_keys.add(ref.key)
        self._start_allowed()
