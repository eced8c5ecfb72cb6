"""Tells which of a WebSocket's messages were queued, so that a stop delivers them.

A client that sends many messages at once may not resend those that a close drops. ASGI does not
show how many the server has queued. A `receive` that returns at once suggests a backlog, but a
nearby client that waits for each response looks the same, and would delay every stop. That client
never has two messages waiting. So during a stop, a message begins only once the next one has
arrived, or has had time to. A message without a successor is the backlog's last.

A stop waits for one backlog of each socket. In a large room, some socket would always have another.
"""

import math
from typing import Final

# The server needs a moment to read the next part of a backlog. A short backlog gets less time, so
# that a few messages which have arrived together hardly delay a stop.
_REFILL_SHARE: Final = 0.1  # of the backlog's duration so far
_REFILL_MIN_S: Final = 0.01
_REFILL_MAX_S: Final = 0.25


class Backlog:
    """The messages of one socket that have arrived before its handler was ready for them."""

    def __init__(self) -> None:
        self.began_at = -math.inf
        """When the current or last backlog was noticed."""
        self.unread = 0
        """How many of the messages in the inbox belong to it."""
        self.is_finished = False
        """Whether the stop has found its last message."""
        self._expected_until = -math.inf  # a message that arrives before then belongs to it
        self._queued_at = -math.inf  # when a message last turned out to be queued
        self._is_certain = False

    def is_open(self, now: float) -> bool:
        """Whether the handler has yet to get some of its messages, or more may arrive."""
        return self.unread > 0 or now < self._expected_until

    def is_certain(self, now: float) -> bool:
        """Whether it is open, and two of its messages have waited at the same time."""
        return self._is_certain and self.is_open(now)

    def wait_left_s(self, now: float) -> float:
        """Return for how much longer a further message would belong to it."""
        return max(0.0, self._expected_until - now)

    def begin_wait(self, now: float) -> None:
        """Record that the handler waits for the server."""
        if self._expected_until == math.inf:
            refill_s = _REFILL_SHARE * (self._queued_at - self.began_at)
            self._expected_until = now + min(max(_REFILL_MIN_S, refill_s), _REFILL_MAX_S)

    def record_arrival(self, now: float, unread: int, *, was_queued: bool) -> None:
        """Record a message from the server, after which the inbox has `unread` messages."""
        if self.is_finished:
            return
        # A client that sends at its own pace can have two waiting, because of the look ahead.
        if was_queued or unread > 2:
            if not self.is_open(now):
                self.began_at, self._is_certain = now, False
            self._queued_at, self._expected_until = now, math.inf
        if now < self._expected_until:
            self.unread = unread
            self._is_certain |= unread > 1

    def take_message(self) -> None:
        """Record that the handler gets a message."""
        self.unread = max(0, self.unread - 1)

    def finish(self) -> None:
        """Record that no message has followed in time."""
        self.is_finished, self._is_certain, self._expected_until = True, False, -math.inf
