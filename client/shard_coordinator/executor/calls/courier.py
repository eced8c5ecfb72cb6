"""Finds the keys for which messages are due, and has them delivered. Only `once` needs it.

An executor learns of a due message in three ways:

- Its own shard has just saved one without a delay.
- Twice a second, it *scans* for the messages that have become due since, and keeps those for its
  running keys. That needs neither the nodes nor a turn behind other keys' messages.
- Each second, it *claims* some due messages that nobody has taken, and notifies their keys' owners.
  That covers keys that do not run, and whatever a crash has interrupted.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Final

from shard_coordinator import errors
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator.executor.calls.failures import text_of
from shard_coordinator.executor.calls.incoming import Incoming
from shard_coordinator.executor.calls.methods import Served
from shard_coordinator.executor.calls.notice_answers import NoticeAnswers
from shard_coordinator.executor.calls.notices import NOTICE, Notices
from shard_coordinator.executor.calls.round_queue import RoundQueue
from shard_coordinator.executor.calls.rounds import Rounds
from shard_coordinator.executor.shards.runner import ShardRunner
from shard_coordinator.ownership.messages import CLAIMS_MAX, OnceStore
from shard_coordinator.ownership.participants import Participant
from shard_coordinator.routing.router import Router

_log: Final = logging.getLogger("shard_coordinator.executor")

_SCAN_S: Final = 0.5
_CLAIM_S: Final = 1.0
_BUSY_CLAIM_S: Final = 0.25  # if the last claim had only keys that run here
_NOTICES_S: Final = 2.0  # the longest wait for the notices of an earlier claim
_SWEEP_S: Final = 60.0
_SWEEP_PAUSE_S: Final = 0.02  # between two statements, for other writers
_ROLE_CHECK_S: Final = 3.0
_ROLE_POLL_S: Final = 0.01
_LOG_S: Final = 60.0
_NEEDS_ROLE: Final = (
    "methods with `once` need a token with the worker role, or `router_token_file`, because their"
    " executor starts the receivers of messages"
)


class Courier(Participant):
    """That of one executor."""

    def __init__(
        self,
        store: OnceStore,
        served: Mapping[str, Served],
        begin: Callable[[Incoming], object],
        *,
        namespace: str,
        runner: ShardRunner,
        router: Router,
    ) -> None:
        self.mailbox: Final = store.attach(runner.participants, namespace, self._announce)
        self._begin: Final = begin
        self._lookups: Final = runner.lookups
        self._router: Final = router
        self._rounds: Final = Rounds(store, self.mailbox, served, begin)
        self._answers: Final = NoticeAnswers(runner, self._add_if_running)
        self._queue: Final = RoundQueue(self._run_round, self._answers.answer)
        self._notices: Final = Notices(router, self.mailbox.explain)
        self._cursor: tuple[int, str] | None = None
        self._log_throttle: Final = LogThrottle(_LOG_S)
        runner.participants.add(self)

    # Start and end

    async def start(self) -> None:
        """Raise if the grants or the token's role are missing. An outage only delays messages."""
        await self._router.__aenter__()
        try:
            await self.mailbox.prepare()
        except PermissionError, TypeError:
            raise
        except Exception as error:  # noqa: BLE001 - each driver has its own classes
            self._warn("messages_not_read", error)
        router, ends_at = self._router, lease_now_s() + _ROLE_CHECK_S
        while not (router.is_ready or router.last_error) and lease_now_s() < ends_at:
            with contextlib.suppress(errors.TimedOut):
                await router.ready(_ROLE_POLL_S)
        if isinstance(denial := router.last_error, errors.Forbidden):
            raise errors.Forbidden(f"{_NEEDS_ROLE}: {denial.detail}", reason=denial.reason)

    def warning(self) -> str:
        """Report a token that has lost its role, or that the start could not check."""
        is_denied = isinstance(self._router.last_error, errors.Forbidden | errors.Unauthenticated)
        return _NEEDS_ROLE if is_denied else ""

    async def run(self) -> None:
        """Poll until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._repeat(self._scan, _SCAN_S))
            group.create_task(self._repeat(self._claim, _CLAIM_S))
            await asyncio.sleep(_SWEEP_S)
            await self._repeat(self._sweep, _SWEEP_S)

    async def stop(self) -> None:
        """Release all that it has."""
        with contextlib.closing(self.mailbox):
            await self._queue.close()
            await self._notices.close()
            await self._answers.close()
            await self._router.__aexit__(None, None, None)

    # Polls

    async def _repeat(self, poll: Callable[[], Awaitable[object]], interval_s: float) -> None:
        while True:
            try:
                await poll()
            except Exception as error:  # noqa: BLE001 - each driver has its own classes
                self._warn("messages_not_read", error)
            await asyncio.sleep(interval_s)

    async def poll(self) -> bool:
        """For a test that has skipped time: look for due messages now. Return whether any are."""
        return any([await self._scan(), await self._claim()])

    @property
    def is_idle(self) -> bool:
        """Whether no message is on its way here."""
        return self._queue.is_idle and self._notices.is_idle and not self._answers.start_count

    async def _scan(self) -> bool:
        has_more, has_found = True, False
        while has_more:
            keys, self._cursor, has_more = await self.mailbox.scan(self._cursor)
            if running := [key for key in keys if self._lookups.owned(key) is not None]:
                self._queue.add(running, is_fresh=True)
                has_found = True
        return has_found

    async def _claim(self) -> bool:
        """The owners answer after a round, so the claims go no faster than the deliveries.

        That wait is short, because some keys may have no owner. If starts are slow, each key would
        then be claimed again and again. So an executor whose own starts are behind claims nothing.
        """
        earlier = None
        while True:
            while self._answers.start_count >= CLAIMS_MAX // 2:  # noqa: ASYNC110 - a poll is enough
                await asyncio.sleep(_BUSY_CLAIM_S / 2)
            keys = await self.mailbox.claim()
            notices = self._notices.send([key for key in keys if not self._add_if_running(key)])
            if len(keys) < CLAIMS_MAX:
                return bool(keys) or earlier is not None
            if notices is None:
                await asyncio.sleep(_BUSY_CLAIM_S)
            elif earlier is not None:
                await asyncio.wait([earlier], timeout=_NOTICES_S)
            earlier = notices

    async def _sweep(self) -> None:
        while await self.mailbox.sweep():  # noqa: ASYNC110 - it waits for no event
            await asyncio.sleep(_SWEEP_PAUSE_S)

    # Running keys

    def _announce(self, keys: Iterable[str]) -> None:
        for key in keys:
            if not self._add_if_running(key):
                self._notices.send_soon(key)

    def _add_if_running(self, key: str) -> bool:
        if is_running := self._lookups.owned(key) is not None:
            self._queue.add([key])
        return is_running

    async def _run_round(self, key: str, limit_s: float, on_slow: Callable[[], object]) -> bool:
        if (shard := self._lookups.owned(key)) is None:  # it is moving, or has ended
            self._notices.send_soon(key)
            return False
        try:
            return await self._rounds.run(shard, limit_s, on_slow)
        except errors.Misdirected:
            self._notices.send_soon(key)
        except Exception as error:  # noqa: BLE001 - the table has the messages, so they are retried
            self._warn("messages_not_delivered", error)
            with contextlib.suppress(Exception):
                await self.mailbox.explain([key], text_of(error))
        return False

    # Notices from other executors

    def begin(self, call: Incoming) -> None:
        """Take a notice, and pass any other call on to its stages."""
        if call.frame.method == NOTICE.name:
            self._answers.take(call)
        else:
            self._begin(call)

    def _warn(self, event: str, error: Exception) -> None:
        if self._log_throttle.allows(lease_now_s(), event):
            _log.warning("%s error=%s", event, text_of(error))
