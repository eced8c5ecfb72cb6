"""Lets a stop wait for the shard's running work, while the shard keeps serving.

The stop begins at a moment without work. A shard in heavy use never has such a moment, so new
requests are paused while all running work is recent. If that work outlasts the pause, the shard
serves again. Only the time limit of a required move or of an exit closes a shard that has work.
"""

import enum
import logging
import math
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from msgspec import UNSET

from shard_coordinator.activity import Activity, Use
from shard_coordinator.protocol import Work
from shard_coordinator.shard import Shard

_log: Final = logging.getLogger("client.keeper")

LONG_WORK_S: Final = 1.0  # heartbeats report work that has run for this long
CLEANUP_S: Final = 1.0  # for code to notice a cancellation or a closed connection
EXIT_SHARE: Final = 0.8  # of the time limit for leaving; the rest is for the stop callbacks
_PAUSE_S: Final = 0.25
_PAUSE_MAX_S: Final = 5.0  # for a shard whose requests overlap and take about this long
_LATE_WORK_S: Final = 20.0  # the least time for work that began during the wait
_SAVE_S: Final = 0.5  # the end of the lease is kept for the stop callback
# After an overdue release, the rest of the lease is all the time that the stop callback has.
_OVERDUE_SAVE_SHARE: Final = 0.9
_POLL_S: Final = 0.01
_WHAT_MAX: Final = 128


class Step(enum.Enum):
    """What a queued stop does next."""

    STOP = enum.auto()  # it begins at its turn
    PAUSE = enum.auto()  # it keeps its turn, because the work should end in a moment
    WAIT = enum.auto()  # it lets other stops go first


@dataclass(slots=True)
class _Wait:
    queued_at: float
    required_at: float = math.inf  # infinite while the coordinator would withdraw the move
    is_closed: bool = False
    paused_until: float | None = None
    pause_again_at: float = -math.inf
    awaited: Collection[object] = ()  # the work that must end before the next pause
    longest_s: float = 0.0  # the longest duration seen among that work


class WorkWaits:
    """Decides for each queued stop whether it waits, and interrupts work that is out of time."""

    def __init__(self, limit_s: float | None, on_reopen: Callable[[str], object]) -> None:
        """Without `limit_s`, no stop waits. `on_reopen` gets the key of a shard after a pause."""
        if limit_s is not None and not 0 <= limit_s < math.inf:
            raise ValueError(f"finish_timeout_s must be 0 or more seconds, got {limit_s!r}")
        self.is_enabled = limit_s is not None
        self.interrupted = 0
        """The requests and jobs that were interrupted, and that no heartbeat has reported yet."""
        self._limit_s = limit_s or 0.0
        self._on_reopen: Final = on_reopen
        self._waits: Final[dict[Shard, _Wait]] = {}
        self._exit_began_at = self._exit_closes_at = self._exit_ends_at = math.inf
        self._drained_at = math.inf

    def enable(self, limit_s: float) -> None:
        """Let stops wait for so long, unless they have a limit already."""
        if not self.is_enabled:
            self.is_enabled, self._limit_s = True, limit_s

    def add(self, shard: Shard, now: float, *, is_required: bool, is_ending: bool) -> None:
        """Record a queued stop, or update one. A shard that is ending admits no more work."""
        if is_required:
            shard.activity.set_wanted(is_wanted=True)
        if self.is_enabled:
            wait = self._waits.setdefault(shard, _Wait(now))
            wait.is_closed |= is_ending
            if is_required:
                wait.required_at = min(wait.required_at, now)

    def withdraw(self, shard: Shard) -> None:
        """Let a shard serve as before, because its move was withdrawn."""
        self._waits.pop(shard, None)
        shard.activity.set_wanted(is_wanted=False)
        shard.activity.pause_until(None)
        shard.activity.reopen()
        if shard.activity.scope is not None:
            shard.activity.scope.forget_stop()
        self._on_reopen(shard.key)

    def begin_exit(self, now: float, timeout_s: float) -> None:
        """Limit all waits, so that every shard can stop within `timeout_s`."""
        work_s = timeout_s * EXIT_SHARE
        self._exit_began_at, self._exit_ends_at = now, now + work_s
        self._exit_closes_at = now + work_s / 2

    def review(self, shard: Shard, now: float, *, has_turn: bool) -> Step:
        """Return the next step of a queued stop, and pause or close its shard for that step."""
        wait, activity = self._waits.get(shard), shard.activity
        if wait is None:
            return Step.STOP
        if not shard.may_act():
            if activity.scope is not None:
                activity.scope.end()  # a task does not check `may_act`, so it cannot await its turn
            if shard.lease_left_s <= _SAVE_S:  # the next owner does not wait for this stop's turn
                self._interrupt(activity.work())
            return Step.STOP
        if not (work := activity.work()):
            return Step.STOP if not has_turn or activity.close_if_no_work() else Step.PAUSE
        if wait.is_closed or self._must_close(wait, work, now):
            wait.is_closed = True
            activity.close()
            late = [use for use, began_at in work.items() if now >= self._ends_at(wait, began_at)]
            self._interrupt(late)
            return Step.STOP if len(late) == len(work) else Step.WAIT
        if wait.paused_until is None:
            return self._pause_or_wait(wait, activity, work, now, has_turn=has_turn)
        if now < wait.paused_until:
            return Step.PAUSE
        wait.paused_until, wait.awaited = None, set(work)
        activity.pause_until(None)
        self._on_reopen(shard.key)
        return Step.WAIT

    def _must_close(self, wait: _Wait, work: Mapping[object, float], now: float) -> bool:
        if now >= min(wait.required_at + self._limit_s, self._exit_closes_at):
            return True
        # More long work could not finish before the exit, and the next owner has time for it.
        return any(self._exit_began_at < at <= now - LONG_WORK_S for at in work.values())

    def _pause_or_wait(
        self,
        wait: _Wait,
        activity: Activity,
        work: Mapping[object, float],
        now: float,
        *,
        has_turn: bool,
    ) -> Step:
        if awaited := [began_at for use, began_at in work.items() if use in wait.awaited]:
            wait.longest_s = max(wait.longest_s, now - min(awaited))
            return Step.WAIT
        if now < wait.pause_again_at:
            return Step.WAIT
        # The running work probably takes as long as the work before it.
        pause_s = _PAUSE_S + 1.25 * wait.longest_s
        pause_s = pause_s if pause_s <= _PAUSE_MAX_S else _PAUSE_S
        oldest_s = now - min(work.values())
        if oldest_s >= pause_s:
            wait.awaited, wait.longest_s = set(work), oldest_s
            return Step.WAIT
        if has_turn:
            wait.paused_until, wait.pause_again_at = now + pause_s, now + 3 * pause_s
            wait.longest_s = 0.0
            activity.pause_until(wait.paused_until)
        return Step.PAUSE

    def _ends_at(self, wait: _Wait, began_at: float) -> float:
        """Return when work that began at this time is interrupted."""
        own_limit_at = began_at + min(self._limit_s, _LATE_WORK_S)
        return min(max(wait.required_at + self._limit_s, own_limit_at), self._exit_ends_at)

    async def finish(self, shard: Shard, clock: Callable[[], float], *, is_overdue: bool) -> bool:
        """End the connections and any remaining work of a shard whose stop has begun.

        Work remains if it is out of time, or if the lease is ending. `is_overdue` says that the
        coordinator has stopped renewing the lease because of this stop. Returns whether all ended.
        """
        activity = shard.activity
        activity.set_wanted(is_wanted=True)
        if (wait := self._waits.pop(shard, None)) is None:
            return True
        began_at, interrupted_at = clock(), math.inf
        wait.required_at = min(wait.required_at, began_at)
        save_s = max(_SAVE_S, _OVERDUE_SAVE_SHARE * shard.lease_left_s if is_overdue else 0.0)
        while uses := [use for use in activity.awaited_requests() if isinstance(use, Use)]:
            now, work = clock(), activity.work()
            ends_at = max(
                self._ends_at(wait, work[use]) if use in work else began_at + CLEANUP_S
                for use in uses
            )
            if now >= ends_at or shard.lease_left_s <= save_s:
                interrupted_at = min(interrupted_at, now)
            if now - interrupted_at >= CLEANUP_S:
                # Waiting longer would lose the changes of all the work that has ended.
                _log.error("shard_stops_while_in_use shard=%r uses=%d", shard.key, len(uses))
                for use in uses:
                    use.abandon()
                return False
            for use in uses:
                if use not in work:
                    use.disconnect(now)
            if now >= interrupted_at:
                self._interrupt(uses)
            await activity.wait_until_unused(_POLL_S)
        return True

    def _interrupt(self, uses: Iterable[object]) -> None:
        for use in uses:
            if isinstance(use, Use):
                if use.is_work and not use.is_counted:
                    use.is_counted = True
                    self.interrupted += 1
                use.interrupt()

    def busy(self, shards: Iterable[Shard], now: float) -> list[str]:
        """Return the keys of the shards that have long work."""
        return [
            shard.key
            for shard in (shards if self.is_enabled else ())
            if now - min(shard.activity.work().values(), default=now) >= LONG_WORK_S
        ]

    def waiting(self, now: float) -> dict[str, Work]:
        """Describe the work for which stops wait, unless a pause may still end the wait."""
        waiting = {}
        for shard, wait in self._waits.items():
            if work := shard.activity.work():
                began_at = min(work.values())
                if now - began_at >= LONG_WORK_S or now - wait.queued_at >= _PAUSE_MAX_S:
                    waiting[shard.key] = _describe(work, now, self._ends_at(wait, began_at))
        return waiting

    def other_work(self, activity: Activity, now: float, *, is_drained: bool) -> Work:
        """Describe the work without a shard for which a drain of this executor waits."""
        self._drained_at = min(self._drained_at, now) if is_drained else math.inf
        ends_at = self._drained_at + self._limit_s
        # Short requests may never stop coming, and an exit has enough time for them.
        since = max(self._drained_at, now - LONG_WORK_S)
        work = {use: at for use, at in activity.work().items() if at <= since and now < ends_at}
        return _describe(work, now, ends_at)


def _describe(work: Mapping[object, float], now: float, ends_at: float) -> Work:
    if not work:
        return Work(0, 0.0, "")
    oldest = min(work, key=work.__getitem__)
    what = oldest.what if isinstance(oldest, Use) else ""
    printable = "".join(one if one.isprintable() else "?" for one in what[:_WHAT_MAX])
    left_s = UNSET if ends_at == math.inf else round(max(0.0, ends_at - now), 1)
    return Work(len(work), round(max(0.0, now - work[oldest]), 1), printable, left_s)
