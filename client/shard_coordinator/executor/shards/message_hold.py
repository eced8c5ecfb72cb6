"""Holds the further messages of WebSockets, so that a stop can wait for the current ones.

A message cannot count as work all the time, because a busy room would never be without work. It
counts only during a hold, which begins once the stop is otherwise ready. A handler that receives
once and then only sends looks the same as a slow one, so the time is limited, and counts from the
message's arrival.

All sockets stay open during the hold. If each closed after its own message, every handler's
clean-up could tell all remaining members, and a room of 1,000 would send 499,500 notices.
"""

import abc
import math
from collections.abc import Callable
from typing import Final

from shard_coordinator.activity import Activity, Use
from shard_coordinator.executor.deadlines import CLEANUP_S, MESSAGE_S, NEVER, QUICK_MESSAGE_S

_BACKLOG_S: Final = CLEANUP_S  # for an upload to catch up, because a close drops unread messages
_FLUSH_S: Final = 0.005  # for a writer task to send the last response
_CHECK_S: Final = 0.1  # a message runs out of time without an event
_BRIEF_S: Final = 0.25


class Socket(Use):
    """What a hold needs of a WebSocket."""

    @property
    @abc.abstractmethod
    def message_at(self) -> float | None:
        """When the handler got the message that it is in."""

    @property
    @abc.abstractmethod
    def is_queued(self) -> bool:
        """Whether the handler waits for its turn to get the disconnect."""

    @property
    @abc.abstractmethod
    def has_missed_close(self) -> bool:
        """Whether a stop has closed it, and the handler is not about to notice that."""

    @abc.abstractmethod
    def hold(self, on_finished: Callable[[], object] | None) -> None:
        """Hold further messages. With a callback, the current one is work until it ends."""

    @abc.abstractmethod
    def release(self) -> None:
        """Undo `hold`."""


class MessageHold:
    """The hold of one activity's sockets. It lasts from the first `update` that finds a socket."""

    def __init__(self, activity: Activity) -> None:
        self._activity: Final = activity
        self._held_at: dict[Socket, float] = {}
        self._awaited: dict[Socket, float] = {}  # when each got its message
        self._flushed_at: dict[Socket, float] = {}  # for those whose message has just ended
        self._brief_until = NEVER
        self.began_at = NEVER
        self.finished_at = -math.inf
        """When the last message was answered. `NEVER` while one is awaited."""

    @property
    def is_active(self) -> bool:
        """Whether the hold has begun, and was not released."""
        return self.began_at < NEVER

    def is_brief(self, now: float) -> bool:
        """Whether the wait for the messages should still end in a moment."""
        return now < min(self._brief_until, self.finished_at)

    def keeps_open(self, socket: Socket, now: float) -> bool:
        """Whether a socket may still get a response, or the broadcast of a quick message."""
        return self.is_brief(now) or now < self._flushed_at.get(socket, now)

    def has_slow_message(self, now: float) -> bool:
        """Whether a hold that began now would not be brief."""
        arrivals = (socket.message_at for socket in self._sockets())
        return any(at is not None and _BRIEF_S <= now - at < MESSAGE_S for at in arrivals)

    def update(self, now: float, until: float) -> None:
        """Hold every socket, and let its message be work if it has time, at most until then."""
        sockets = self._sockets()
        if not self.is_active:
            if not sockets:
                return
            self.began_at, self.finished_at, self._brief_until = now, NEVER, now + _BRIEF_S
            self._held_at, self._activity.holds_messages = {}, True
        self._held_at = {socket: self._held_at.get(socket, now) for socket in sockets}
        awaited_before, self._awaited = self._awaited, {}
        for socket, held_at in self._held_at.items():
            message_at = socket.message_at
            if message_at is None or now >= until or not _is_awaited(message_at, held_at, now):
                socket.hold(None)
                continue
            socket.hold(self._activity.notify)
            self._awaited[socket] = message_at
            if socket not in awaited_before:
                self._activity.begin(socket)  # so that the work looks younger than the connection
        self._flushed_at = {socket: at for socket, at in self._flushed_at.items() if now < at}
        self._flushed_at |= dict.fromkeys(awaited_before.keys() - self._awaited, now + _FLUSH_S)
        if self._awaited:
            self.finished_at = NEVER
            self._brief_until = min(self._brief_until, min(self._awaited.values()) + _BRIEF_S)
        else:
            self.finished_at = min(self.finished_at, now + _FLUSH_S)

    def next_update_at(self, now: float) -> float:
        """Return when `update` or `release` may have an effect without an event before."""
        if now < self.finished_at < NEVER:
            return self.finished_at
        return now + _CHECK_S if self._held_at else NEVER

    def release(self, *, only_idle: bool = False) -> None:
        """End the hold. With `only_idle`, a socket that is in a message needs a later call."""
        self.began_at, self.finished_at, self._awaited = NEVER, -math.inf, {}
        self._activity.holds_messages = False
        for socket in list(self._held_at):
            if not only_idle or socket.message_at is None:
                socket.release()
                del self._held_at[socket]

    def _sockets(self) -> list[Socket]:
        return [use for use in self._activity.requests() if isinstance(use, Socket)]


def _is_awaited(message_at: float, held_at: float, now: float) -> bool:
    if now >= message_at + MESSAGE_S or message_at >= held_at + MESSAGE_S:
        return False
    # Only uploads begin messages during a hold. Several may never be idle at the same moment, and
    # a quick message can end after the close.
    return message_at < held_at + _BACKLOG_S or now >= message_at + QUICK_MESSAGE_S
