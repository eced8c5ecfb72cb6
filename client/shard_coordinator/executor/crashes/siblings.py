"""The background task that reports the crashes of other executors on this machine."""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus
from math import inf
from typing import Final

from shard_coordinator import calls, errors
from shard_coordinator.connection import Connection
from shard_coordinator.executor.crashes.name_lock import MachineLock

_log: Final = logging.getLogger("client.executor")

_CHECKS_PER_GRACE: Final = 5
_TIMEOUT_S: Final = 1.0
_REPEAT_MAX_S: Final = 5.0


@dataclass(slots=True)
class _Exit:
    incarnation: str
    first_report_at: float
    next_report_at: float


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
            now = self._clock()
            found = self._lock.exited_siblings()
            for name, incarnation in found.items():
                if name not in self._exits or self._exits[name].incarnation != incarnation:
                    due_at = now + grace_s * (1 - 0.5 / _CHECKS_PER_GRACE)  # between two checks
                    self._exits[name] = _Exit(incarnation, due_at, due_at)
            # An exit is reported even if a replacement has the lock by now: this check may have
            # kept it from reading the record before it joined.
            for name, exited in list(self._exits.items()):
                if exited.next_report_at <= now:
                    delay_s = min(now - exited.first_report_at, _REPEAT_MAX_S)
                    is_done = await self._report(name, exited.incarnation)
                    exited.next_report_at = inf if is_done else now + delay_s
                elif exited.next_report_at == inf and name not in found:
                    del self._exits[name]
            has_reports = any(exited.next_report_at < inf for exited in self._exits.values())
            if has_reports or not await self._lock.wait_for_exit(self._interval_s()):
                await asyncio.sleep(grace_s / _CHECKS_PER_GRACE)

    async def _report(self, name: str, incarnation: str) -> bool:
        """Return whether no repetition is needed. An election forgets an accepted report."""
        call = calls.deregister(self._namespace, name, incarnation).with_query(exited="true")
        try:
            response = await self._connection.once(call, timeout_s=_TIMEOUT_S)
        except (errors.Unavailable, errors.RateLimited):
            return False
        except errors.ShardCoordinatorError as error:
            if error.reason == "namespace_not_found":
                return False  # a new local node creates it at the first heartbeat
            # The node is older, or the token is limited to other names.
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
