"""Chooses the moment at which polls are ended.

Ending them at once would lose items. A stop begins just as the last request has ended, and that
request may have woken a poll, whose response is still passing through the application's middleware.
From outside, such a poll still seems to wait. Polls are therefore watched for a short period, and
ended if that was *quiet*: no request ran that could have woken them.
"""

import asyncio
import enum
import math
from typing import Final, Protocol

from shard_coordinator.asgi.polls.blocks import PollBlocks
from shard_coordinator.ownership.activity import Activity

_PERIOD_S: Final = 0.05  # for a handler's response to pass through the application
_IDLE_S: Final = 0.25  # after so long without requests, polls need not be watched first
_SLEEP_STEPS: Final = 10


class Stage(enum.Enum):
    """Whether a poll can be ended. The first two may alternate."""

    WAITING = enum.auto()  # yes: it shows no sign of having an item
    HANDING_OUT = enum.auto()  # not now: it is in a block, or is sending a body of unknown length
    SETTLED = enum.auto()  # no need: it is over, was ended, or has a response that is known to end


class Poll(Protocol):
    """What this module needs of a `PollExchange`."""

    blocks: PollBlocks

    @property
    def stage(self) -> Stage:
        """Whether it can be ended."""

    def end_if_waiting(self) -> None:
        """End the handler now, if it is `Stage.WAITING`."""


class _Watcher:
    """Watches the polls that must end, of one shard or of a worker's sessions."""

    def __init__(self, activity: Activity) -> None:
        self._activity: Final = activity
        self.deadlines: Final[dict[Poll, float]] = {}
        self._task: Final = asyncio.create_task(self._run())

    async def _run(self) -> None:
        activity = self._activity
        try:
            if activity.clock() - activity.changed_at >= _IDLE_S and not activity.work():
                self._end(list(self.deadlines))
            while self.deadlines:
                self._end(await self._watch_one_period())
        finally:
            del _watchers[activity]

    async def _watch_one_period(self) -> list[Poll]:
        """Return the polls that may be ended after it."""
        activity = self._activity
        changed_at = activity.changed_at
        waiting = {poll: poll.blocks.late for poll in self.deadlines if poll.stage is Stage.WAITING}
        await let_handlers_run(_PERIOD_S)
        # A poll whose late block began and ended meanwhile needs another period for its response.
        polls = [poll for poll, late_block in waiting.items() if poll.blocks.late is late_block]
        was_quiet = activity.changed_at == changed_at and not activity.work()
        return [poll for poll in polls if was_quiet or activity.clock() >= self.deadlines[poll]]

    def _end(self, polls: list[Poll]) -> None:
        for poll in polls:
            poll.end_if_waiting()
        for poll in list(self.deadlines):
            if poll.stage is Stage.SETTLED:
                del self.deadlines[poll]


_watchers: Final[dict[Activity, _Watcher]] = {}


def end_when_quiet(poll: Poll, activity: Activity, *, deadline: float) -> None:
    """End the poll after a quiet period. From `deadline` on, the period need not be quiet."""
    if poll.stage is Stage.SETTLED:
        return
    if activity not in _watchers:
        _watchers[activity] = _Watcher(activity)
    deadlines = _watchers[activity].deadlines
    deadlines[poll] = min(deadline, deadlines.get(poll, math.inf))


async def let_handlers_run(duration_s: float) -> None:
    """Sleep in steps, because a busy event loop can spend the whole time in one iteration."""
    for _ in range(_SLEEP_STEPS):
        await asyncio.sleep(duration_s / _SLEEP_STEPS)
