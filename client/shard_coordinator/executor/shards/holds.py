"""What a stop needs of a connection that handles one message after another.

Such a connection is not work, or a busy one would keep its shard for ever. Once the stop is
otherwise ready, a `Hold` keeps further messages back, and makes the current ones work. The
connection itself supplies that hold, so nothing has to be registered before the stop is queued.
"""

import abc
import math
from typing import Final

from shard_coordinator.executor.deadlines import NEVER
from shard_coordinator.ownership.activity import Activity, Use


class HeldUse(Use):
    """A connection whose messages a stop must hold."""

    @abc.abstractmethod
    def new_hold(self, activity: Activity) -> Hold:
        """Return a hold for all of the activity's connections, including later ones."""

    @property
    @abc.abstractmethod
    def is_busy(self) -> bool:
        """Whether it has a long backlog or a long message, which balancing must not cut."""

    @property
    @abc.abstractmethod
    def is_queued(self) -> bool:
        """Whether the handler waits for its turn to get the disconnect."""

    @property
    @abc.abstractmethod
    def has_missed_close(self) -> bool:
        """Whether a stop has closed it, and the handler is not about to notice that."""


class Hold:
    """The hold of one shard's connections. This base class holds nothing."""

    began_at = NEVER
    finished_at = -math.inf
    """When the last message was answered. `NEVER` while one is awaited."""
    serves_all = False
    """Whether it delays nobody for now, because it waits for a long backlog."""

    @property
    def is_active(self) -> bool:
        """Whether the hold has begun, and was not released."""
        return self.began_at < NEVER

    def is_brief(self, _now: float, /) -> bool:
        """Whether the wait for the messages should still end in a moment."""
        return False

    def has_slow_message(self, _now: float, /) -> bool:
        """Whether a hold that began now would not be brief."""
        return False

    def update(
        self,
        now: float,
        until: float,
        *,
        is_exiting: bool,
        backlogs_since: float | None = None,
        backlogs_until: float = NEVER,
        hurried_at: float = -math.inf,
    ) -> None:
        """Hold every connection, and let its message be work if it has time, at most until then."""

    def next_update_at(self, _now: float, /) -> float:
        """Return when `update` or `release` may have an effect without an event before."""
        return NEVER

    def release(self, *, only_idle: bool = False) -> None:
        """End the hold. With `only_idle`, a connection that is in a message needs a later call."""


NO_HOLD: Final = Hold()
