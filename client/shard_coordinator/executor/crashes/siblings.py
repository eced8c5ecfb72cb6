"""The background task that reports the crashes of other executors on this machine.

A sibling has exited if its lock is free. The first report waits for a grace period, so that a
process that restarts at once keeps its shards. It is then repeated until the leader has removed the
sibling, because an election forgets a report that was only accepted.
"""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final

from shard_coordinator import errors
from shard_coordinator.executor.crashes.name_lock import MachineLock
from shard_coordinator.network import calls, proxies
from shard_coordinator.network.connection import Connection

_log: Final = logging.getLogger("shard_coordinator.executor")

_CHECKS_PER_GRACE: Final = 5
_TIMEOUT_S: Final = 1.0
_REPEAT_MAX_S: Final = 5.0


@dataclass(slots=True)
class _Exit:
    """The exit of one sibling, and when to report it."""

    incarnation: str
    first_report_at: float
    next_report_at: float
    needs_report: bool = True

    def back_off(self, now: float) -> None:
        """Wait as long again as the reports have taken so far, which doubles each delay."""
        self.next_report_at = now + min(now - self.first_report_at, _REPEAT_MAX_S)


class SiblingWatcher:
    """Tells the leader which processes have released their locks, until it has removed them."""

    def __init__(
        self,
        namespace: str,
        lock: MachineLock,
        connection: Connection,
        *,
        clock: Callable[[], float],
        interval_s: Callable[[], float],
    ) -> None:
        self._namespace: Final = namespace
        self._lock: Final = lock
        self._connection: Final = connection
        self._clock: Final = clock
        self._interval_s: Final = interval_s
        self._exits: Final[dict[str, _Exit]] = {}  # the latest, by name

    async def run(self) -> None:
        """Check the locks until cancelled."""
        while True:
            grace_s = min(self._lock.grace_s, self._interval_s())  # well below a short lease
            check_interval_s = grace_s / _CHECKS_PER_GRACE
            now = self._clock()
            found = self._lock.exited_siblings()
            # The report is due between two checks, so that jitter cannot delay it by a whole check.
            self._add_exits(found, report_at=now + grace_s - check_interval_s / 2)
            self._forget_reported_exits(found)
            await self._send_due_reports(now)
            await self._wait_for_next_check(check_interval_s)

    def _add_exits(self, found: dict[str, str], report_at: float) -> None:
        for name, incarnation in found.items():
            if name not in self._exits or self._exits[name].incarnation != incarnation:
                self._exits[name] = _Exit(incarnation, report_at, report_at)

    def _forget_reported_exits(self, found: dict[str, str]) -> None:
        """Keep those that a lock file still shows, or the next check would add them again."""
        for name, exited in list(self._exits.items()):
            if not exited.needs_report and name not in found:
                del self._exits[name]

    async def _send_due_reports(self, now: float) -> None:
        # An exit is reported even if a replacement has the lock by now. A check holds the lock
        # briefly, which may have kept the replacement from reading the record before it joined.
        for name, exited in self._exits.items():
            if exited.needs_report and exited.next_report_at <= now:
                if await self._report(name, exited.incarnation):
                    exited.needs_report = False
                else:
                    exited.back_off(now)

    async def _wait_for_next_check(self, check_interval_s: float) -> None:
        """Poll while reports remain, or if this kind of lock cannot wait for an exit."""
        has_reports = any(exited.needs_report for exited in self._exits.values())
        if has_reports or not await self._lock.wait_for_exit(self._interval_s()):
            await asyncio.sleep(check_interval_s)

    async def _report(self, name: str, incarnation: str) -> bool:
        """Return whether the report needs no repetition."""
        call = calls.deregister(self._namespace, name, incarnation).with_query(exited="true")
        try:
            response = await self._connection.once(call, timeout_s=_TIMEOUT_S)
        except errors.ShardCoordinatorError as error:
            if proxies.is_transient(error):
                return False
            if error.reason == "namespace_not_found":
                return False  # a new local node creates it at the first heartbeat
            # The token may be limited to other names.
            _log.warning(
                "exit_not_reported executor=%s error=%s hint=%s",
                name,
                error,
                "its shards wait for its replacement or its lease",
            )
            return True
        if response.status == HTTPStatus.ACCEPTED:
            return False
        self._lock.forget(name, incarnation)
        return True
