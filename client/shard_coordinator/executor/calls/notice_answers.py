"""An owner's side of the notices; see `notices.py`.

A notice is answered after its key's round, so the claims go no faster than the deliveries. But its
sender waits only for some seconds, and the key's start can be queued for longer. If the owner then
forgot the key, that would start without reading its messages, end as idle, and be queued again by a
later claim. No message of a backlog would arrive any more. So the owner waits for the start for as
long as the key is assigned to it, and answers the notice early.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator._support.waiters import wait_for_change
from shard_coordinator.executor.calls.incoming import NOT_HERE, Incoming
from shard_coordinator.executor.shards.runner import ShardRunner
from shard_coordinator.link.call_frames import Outcome, encode
from shard_coordinator.routing.attempts import RETRY_MAX_S

_STARTS_MAX: Final = 100_000
_CHECK_S: Final = 2.5  # whether a key that has not started is still assigned
_NONE: Final = encode(None)


class NoticeAnswers:
    """The notices that one executor has got."""

    def __init__(self, runner: ShardRunner, add_round: Callable[[str], object]) -> None:
        self._runner: Final = runner
        self._lookups: Final = runner.lookups
        self._add_round: Final = add_round
        self._loop: Final = asyncio.get_running_loop()
        self._unanswered: Final[dict[str, tuple[Incoming, asyncio.TimerHandle]]] = {}
        self._starts: Final[dict[str, asyncio.Task[None]]] = {}

    @property
    def start_count(self) -> int:
        """The number of keys that have messages, and whose start it waits for."""
        return len(self._starts)

    def take(self, call: Incoming) -> None:
        """Give the notice's key a round, now or after its start, or reject the notice."""
        frame, key = call.frame, call.frame.key
        is_running = self._lookups.owned(key) is not None
        if not (is_running or (frame.may_be_arriving and len(self._starts) < _STARTS_MAX)):
            call.fail(Outcome.REJECTED, NOT_HERE)
            return
        self.answer(key)  # one is enough to hold back the claims
        # A sender reports its timeout, which would count as a failed call of the shard.
        self._unanswered[key] = call, self._loop.call_later(frame.left_s / 2, self.answer, key)
        if is_running:
            self._add_round(key)
        elif key not in self._starts:
            self._starts[key] = asyncio.Task(self._await_start(key), loop=self._loop)

    async def _await_start(self, key: str) -> None:
        """Wait briefly for the key's assignment, and then for its start.

        A call polls here, and is soon sent again. A backlog has thousands of notices open, whose
        polls and repeats would take the CPU that the starts need.
        """
        runner = self._runner
        if self._is_awaited(key):
            await wait_for_change(key, [runner.starts], RETRY_MAX_S)
        while self._is_awaited(key) and runner.reconciler.is_assigned(key):
            await wait_for_change(key, [runner.starts], _CHECK_S)
        del self._starts[key]
        if self._lookups.owned(key) is not None:
            self._add_round(key)
        elif (call := self._remove(key)) is not None:
            call.fail(Outcome.REJECTED, NOT_HERE)

    def _is_awaited(self, key: str) -> bool:
        return self._lookups.owned(key) is None and self._lookups.may_arrive(key)

    def answer(self, key: str) -> None:
        """Answer the key's notice, if it has one."""
        if (call := self._remove(key)) is not None:
            call.answer(Outcome.RETURNED, _NONE)

    def _remove(self, key: str) -> Incoming | None:
        call, timer = self._unanswered.pop(key, (None, None))
        if timer is not None:
            timer.cancel()
        return call

    async def close(self) -> None:
        """Stop waiting. The end of their links rejects the open notices."""
        await cancel_tasks(list(self._starts.values()))
        for key in list(self._unanswered):
            self._remove(key)
