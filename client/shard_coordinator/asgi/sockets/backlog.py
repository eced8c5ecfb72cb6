"""Tells which of a WebSocket's messages were queued, so that a stop delivers them.

A client that sends many messages at once may not resend those that a close drops. ASGI does not
show how many the server has queued. A `receive` that returns at once suggests a backlog, but a
client that sends a message for each response looks the same, and would delay a stop for ever. So a
stop *searches* for the end: it begins no message, and reads ahead until the server has no more.
Without responses, such a client soon sends nothing. Later messages are not part of the backlog.

A search is limited in size and time. If it finds no end, the handler gets the messages that were
read, and another search follows.

A stop waits for one backlog of each socket. In a large room, some socket would always have another.
"""

import enum
import math
from typing import Final

from shard_coordinator.executor.deadlines import LONG_WORK_S, MESSAGE_S

# The server needs a moment to read the next part of a backlog. A short backlog gets less time, so
# that a few messages which have arrived together hardly delay a stop.
_REFILL_SHARE: Final = 0.1  # of the backlog's duration, with that of its unread messages
_REFILL_MIN_S: Final = 0.01
_REFILL_MAX_S: Final = 0.25
_SEARCH_S: Final = 2 * _REFILL_MAX_S


class _Arrival(enum.Enum):
    """Whether the server's next message would belong to the backlog."""

    NONE = enum.auto()
    ARRIVING = enum.auto()  # it would, because the handler has not yet had to wait for one
    AWAITING_MORE = enum.auto()  # it would if it arrives before `_awaited_until`


class _End(enum.Enum):
    """What a stop's search has shown of the backlog's last message."""

    UNKNOWN = enum.auto()
    BEYOND_INBOX = enum.auto()
    FOUND = enum.auto()


class Backlog:
    """The messages of one socket that have arrived before its handler was ready for them."""

    def __init__(self) -> None:
        self.unread = 0
        """How many of the messages in the inbox belong to it."""
        self._arrival, self._awaited_until = _Arrival.NONE, -math.inf
        self._end = _End.UNKNOWN
        self._began_at = -math.inf  # when the current or last backlog was noticed
        self._queued_at = -math.inf  # when a message last turned out to be queued
        self._message_s = 0.0  # how long the handler takes for one
        self._search_until = -math.inf
        self._found = 0  # the unread messages that a search has found
        self._searched_at, self._searched_count = -math.inf, 0  # at the end of that search
        self._long_at = math.inf

    def is_open(self, now: float) -> bool:
        """Whether the handler has yet to get some of its messages, or more may arrive."""
        return self.unread > 0 or self.wait_left_s(now) > 0

    def is_long(self, now: float) -> bool:
        """Whether what a search has found takes longer than one message may, or has no end."""
        return self._is_certain and self.is_open(now) and now >= self._long_at

    def is_far_from_end(self, now: float, message_s: float) -> bool:
        """Whether a slow message that began now would probably end before it."""
        if self._found:  # the lifetime mean misses slower messages, and the waits for turns
            begun = max(1, self._searched_count - self._found)
            message_s = max(message_s, (now - self._searched_at) / begun)
        is_old = now >= self._began_at + MESSAGE_S
        has_no_end = is_old and self._is_certain and self._end is not _End.FOUND
        return has_no_end or self.unread * message_s >= MESSAGE_S

    @property
    def _is_certain(self) -> bool:
        return self._found > 0 or self._end is _End.BEYOND_INBOX

    @property
    def needs_search(self) -> bool:
        """Whether a stop does not know if the next message is the last."""
        return self._end is not _End.FOUND and self._found <= 1

    def wait_left_s(self, now: float) -> float:
        """Return for how much longer a further message would belong to it."""
        if self._arrival is _Arrival.AWAITING_MORE:
            return max(0.0, self._awaited_until - now)
        return math.inf if self._arrival is _Arrival.ARRIVING else 0.0

    def begin_wait(self, now: float) -> None:
        """Record that the handler waits for the server."""
        if self._arrival is _Arrival.ARRIVING:
            duration_s = self._queued_at - self._began_at + self.unread * self._message_s
            refill_s = _REFILL_SHARE * duration_s
            self._arrival = _Arrival.AWAITING_MORE
            self._awaited_until = now + min(max(_REFILL_MIN_S, refill_s), _REFILL_MAX_S)

    def record_arrival(self, now: float, unread: int, waited_s: float, *, was_queued: bool) -> None:
        """Record a message from the server, after which the inbox has `unread` messages."""
        if self._end is _End.FOUND:
            return
        # A busy server returns even queued messages slowly, but still faster than they are handled.
        if was_queued or (unread > 2 and waited_s < self._message_s):
            if not self.is_open(now):
                self._began_at, self._end = now, _End.UNKNOWN
            self._queued_at, self._arrival = now, _Arrival.ARRIVING
        if self.wait_left_s(now) > 0:
            self.unread = unread

    def take_message(self) -> None:
        """Record that the handler gets a message."""
        self.unread, self._found = max(0, self.unread - 1), max(0, self._found - 1)

    def begin_search(self, now: float, message_s: float) -> None:
        """Record that a stop reads ahead, for a handler that takes that long for a message."""
        self._search_until, self._message_s = now + _SEARCH_S, message_s

    def search_wait_s(self, now: float) -> float:
        """Return how long the search waits for a further message. Zero ends it."""
        self.begin_wait(now)
        return self.wait_left_s(now) if now < self._search_until else 0.0

    def end_search(self, now: float, unread: int, *, is_full: bool, is_complete: bool) -> None:
        """Record that the inbox has `unread` messages, which all belong to the backlog."""
        is_long = is_full or unread * self._message_s >= MESSAGE_S
        long_at = now + (LONG_WORK_S if is_long else MESSAGE_S)
        self._long_at = min(self._long_at, long_at) if self._is_certain else long_at
        self.unread = self._found = unread
        self._searched_at, self._searched_count = now, unread
        if is_complete or not (is_full or self.wait_left_s(now)):
            self._end, self._arrival = _End.FOUND, _Arrival.NONE
        else:
            self._end = _End.BEYOND_INBOX if is_full else _End.UNKNOWN
            self._arrival = _Arrival.ARRIVING

    def forget_end(self) -> None:
        """Let later messages belong to it again, because the stop was withdrawn."""
        if self._end is _End.FOUND:
            self._end = _End.UNKNOWN
