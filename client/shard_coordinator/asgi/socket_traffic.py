"""Tells from a WebSocket's messages whether a stop may hold further ones.

A held message is dropped at the close, and its client resends it because it got no response. The
client of an *upload* gets no responses, and cannot know what to resend, so a hold of 8 s would lose
all that it sends in that time. But delivering every socket's messages would begin slow ones that
have no time to finish. So only the messages of uploads are delivered.
"""

import math
from typing import Final

from shard_coordinator.executor.deadlines import QUICK_MESSAGE_S

# Two messages without a response are common elsewhere: a token or a pong, and then a request.
_UPLOAD_MESSAGES_MIN: Final = 3
_WRITER_S: Final = 0.01  # a writer task responds just after the message has ended


class SocketTraffic:
    """What a handler has received and sent."""

    def __init__(self) -> None:
        self.message_at: float | None = None
        """When the handler got the message that it is in."""
        self._received = self._answered = self._since_send = 0
        self._handled_s, self._ended_at = 0.0, -math.inf

    @property
    def may_be_upload(self) -> bool:
        """Whether the messages so far, if any, were quick on average, and few got a response."""
        is_quick = self._handled_s <= self._received * QUICK_MESSAGE_S
        return is_quick and self._answered <= max(1, self._received / 2)  # one may be a greeting

    def is_upload(self, now: float, waiting: int) -> bool:
        """Whether it may be one, and its client keeps sending. `waiting` messages have arrived."""
        if not self.may_be_upload:
            return False
        if self._since_send + waiting >= _UPLOAD_MESSAGES_MIN:
            return True
        return self._answered < self._received and now - self._ended_at < QUICK_MESSAGE_S

    def begin_message(self, now: float) -> None:
        """Record that the handler gets a message."""
        self.message_at = now
        self._received += 1
        self._since_send += 1

    def end_message(self, now: float) -> None:
        """Record that the handler asks for the next one."""
        if self.message_at is not None:
            self._handled_s += now - self.message_at
            self.message_at, self._ended_at = None, now

    def record_send(self, now: float) -> None:
        """Record that something is sent to the client."""
        if self._since_send and (self.message_at is not None or now < self._ended_at + _WRITER_S):
            self._answered += 1
        self._since_send = 0
