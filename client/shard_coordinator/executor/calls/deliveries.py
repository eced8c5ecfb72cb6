"""One attempt to deliver a message. It passes the stages of a call, and stands in for its link."""

import asyncio
from typing import Final

from shard_coordinator.link.call_frames import Outcome
from shard_coordinator.ownership.messages import Failure, Inbox, Message, Setback

_RETRY_MIN_S: Final = 1.0
_RETRY_MAX_S: Final = 300.0
_RETRY_GROWTH: Final = 1.5
_GROWTH_STEPS_MAX: Final = 20


class Delivery:
    """A message at its receiver."""

    __slots__ = ("error", "has_ended", "has_run", "inbox", "is_applied", "message", "outcome")

    def __init__(self, inbox: Inbox, message: Message) -> None:
        self.inbox: Final = inbox
        self.message: Final = message
        self.outcome: Outcome | None = None
        self.error = ""
        self.is_applied = False
        """Whether its change is in the value, so that the next message can share its save."""
        self.has_run: Final = asyncio.Event()
        """Set once it is applied, or has ended."""
        self.has_ended: Final = asyncio.Event()

    def note_applied(self) -> None:
        """Record that its handler has returned, and only its save is left."""
        self.is_applied = True
        self.has_run.set()

    def answer(self, _number: int, outcome: Outcome, value: bytes) -> None:
        """Take the call's answer."""
        if outcome not in (Outcome.RETURNED, Outcome.RAISED):
            self.error = value.decode(errors="replace")
        self.outcome = outcome
        self.has_run.set()
        self.has_ended.set()

    def send(self, _number: int, _outcome: Outcome, _value: bytes) -> None:
        """Only a stream has earlier answers."""

    def has_room_for(self, _stream: object) -> bool:
        """A message opens no stream."""
        return False

    def failure(self, retry_for_s: float) -> Failure | None:
        """Return what to record, or None if it has taken effect or must simply be read again."""
        if self.outcome in (Outcome.RETURNED, Outcome.REJECTED):
            return None
        message, setback = self.message, Setback.WAITS
        if self.outcome is Outcome.FAILED:
            setback = Setback.DEAD if message.failing_s >= retry_for_s else Setback.FAILED
        elif self.outcome is Outcome.RAISED:
            setback = Setback.DEAD
        pause_s = _RETRY_MIN_S * _RETRY_GROWTH ** min(message.attempts, _GROWTH_STEPS_MAX)
        return Failure(message.id, setback, min(pause_s, _RETRY_MAX_S), self.error)
