"""Makes a move wait for the saves of its shard that are failing or slow."""

import asyncio
import math
from typing import Final

from shard_coordinator.ownership.activity import Activity, Use

_SLOW_S: Final = 0.4  # a response may wait for two writes, and counts as long work after a second
_STALLED_S: Final = 5.0  # no move may hold requests for two such writes
_REMEMBER_S: Final = 10.0

_PROOF_S: Final = 1.0  # for how long a late save that has succeeded shows that the store works


class LateSaves(Use):
    """The keys of a shard whose save is failing or slow. They count as work, so a move waits.

    Only the failing ones count as unsaved. A stop completes a save that is merely slow, and moving
    shards away is the remedy for a worker whose saves queue up. So slow saves never make the shard
    busy. But a slow save looks like one that hangs, so a move waits until one of them succeeds.
    Waiting for all would never end on a shard whose keys keep changing.
    """

    __slots__ = (
        "_activity",
        "_entries",
        "_failing",
        "_is_counted",
        "_works_until",
        "is_unsaved",
        "may_make_busy",
    )

    def __init__(self, activity: Activity) -> None:
        self._activity: Final = activity
        self._entries: Final[set[object]] = set()
        self._failing: Final[set[object]] = set()
        self._works_until = -math.inf
        self._is_counted = self.is_unsaved = self.may_make_busy = False

    @property
    def what(self) -> str:
        """A short description for operators."""
        return "saves that are failing" if self.is_unsaved else "saves that are slow"

    @property
    def loses_work_if_interrupted(self) -> bool:
        """Whether some are failing."""
        return self.is_unsaved

    def add(self, entry: object, *, is_failing: bool = False) -> None:
        """Record a late save. One that has failed counts as failing until `discard`."""
        if is_failing:
            self._failing.add(entry)
            self.is_unsaved = self.may_make_busy = True
        elif self._activity.clock() < self._works_until:
            return
        if not self._entries:
            self._is_counted = True
            self._activity.begin(self)
        self._entries.add(entry)

    def discard(self, entry: object) -> None:
        """Record that the key is saved or gone."""
        if entry not in self._entries:
            return
        self._entries.remove(entry)
        self._failing.discard(entry)
        if not self._failing:
            self.is_unsaved = self.may_make_busy = False
            self._works_until = self._activity.clock() + _PROOF_S
            self._entries.clear()  # those that are still slow after that are added again
            self.interrupt()

    def interrupt(self) -> None:
        """Let the stop begin, which goes on retrying."""
        if self._is_counted:
            self._is_counted = False
            self._activity.end_save(self)


class SlowWrites:
    """How long the awaited writes of a cache have recently taken, if that was long.

    The requests that wait for them are running work, and a busy key always has one. Balancing would
    then move no key of a worker whose saves queue up. So a move may hold new requests for longer.
    """

    def __init__(self) -> None:
        self._loop: Final = asyncio.get_running_loop()
        self._longest_s, self._expires_at = 0.0, -math.inf

    def record(self, unsaved_since: float) -> None:
        """Record that the store has confirmed an awaited write at its first attempt."""
        now = self._loop.time()
        duration_s = now - unsaved_since
        is_half_expired = now >= self._expires_at - _REMEMBER_S / 2
        if _SLOW_S <= duration_s <= _STALLED_S and (
            is_half_expired or duration_s > self._longest_s
        ):
            self._longest_s, self._expires_at = duration_s, now + _REMEMBER_S

    def move_wait_s(self) -> float:
        """Return the time for a running write, for the next one, and a margin."""
        return 3 * self._longest_s if self._loop.time() < self._expires_at else 0.0
