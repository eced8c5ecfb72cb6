"""Tells from a WebSocket's messages so far which further ones a stop should deliver.

Delivering all would begin slow messages that have no time to finish. But a held message is dropped
at the close, and only a client that expects a response knows that it must resend it. So a
`Backlog` is exempt, and so are two kinds of socket:

- A *quick* socket's messages took little time on average. `MessageHold` serves it for a while.
- An *upload* is a quick socket whose client keeps sending without responses. It is served until the
  close, and then gets the messages that were in transit.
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
        self._last_ended_at = -math.inf
        self._handled_s = 0.0  # the total duration of the messages that have ended
        self._received = 0
        self._received_since_send = 0
        self._answered = 0  # messages with a send during them, or just after

    @property
    def mean_message_s(self) -> float:
        """How long its messages have taken on average."""
        return self._handled_s / max(1, self._received)

    @property
    def is_quick(self) -> bool:
        """Whether the messages so far, if any, were quick on average."""
        return self._handled_s <= self._received * QUICK_MESSAGE_S

    @property
    def may_be_upload(self) -> bool:
        """Whether it is quick, and few messages got a response."""
        answered_max = max(1, self._received / 2)  # the first response may be a greeting
        return self.is_quick and self._answered <= answered_max

    def is_upload(self, now: float, waiting: int) -> bool:
        """Whether it may be one, and its client keeps sending. `waiting` messages have arrived."""
        if not self.may_be_upload:
            return False
        if self._received_since_send + waiting >= _UPLOAD_MESSAGES_MIN:
            return True
        # Any send resets that count, so an upload that gets frequent broadcasts never reaches it.
        # A recent message then shows that the client is still sending.
        has_recent_message = now - self._last_ended_at < QUICK_MESSAGE_S
        return has_recent_message and self._answered < self._received

    def begin_message(self, now: float) -> None:
        """Record that the handler gets a message."""
        self.message_at = now
        self._received += 1
        self._received_since_send += 1

    def end_message(self, now: float) -> None:
        """Record that the handler asks for the next one."""
        if self.message_at is not None:
            self._handled_s += now - self.message_at
            self.message_at, self._last_ended_at = None, now

    def record_send(self, now: float) -> None:
        """Record that something is sent to the client."""
        is_response = self.message_at is not None or now < self._last_ended_at + _WRITER_S
        if is_response and self._received_since_send:
            self._answered += 1
        self._received_since_send = 0
