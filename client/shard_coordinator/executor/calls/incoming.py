"""The owner's side of a link that carries calls."""

import asyncio
import contextvars
import enum
import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final

from shard_coordinator.executor.calls.threads import Turn
from shard_coordinator.link import call_frames as frames
from shard_coordinator.link.base import BaseLink
from shard_coordinator.link.call_frames import Answer, Ask, Drop, Outcome
from shard_coordinator.link.wire import Wire
from shard_coordinator.wire.call_tickets import digest_of

_log: Final = logging.getLogger("shard_coordinator.executor")

NO_TICKET: Final = "the router has no valid key for calls in this namespace"
_BACKLOG_BYTES_MAX: Final = 64 << 20  # of unread answers, beyond which a link's calls are rejected
_REJECTIONS_MAX: Final = 1_000_000  # in a row for that reason, beyond which the link ends


def digests_of(tickets: str) -> frozenset[str]:
    """Return the digests of the tickets that a router has sent."""
    return frozenset(map(digest_of, tickets.split(" ", frames.TICKETS_MAX)[: frames.TICKETS_MAX]))


class Phase(enum.Enum):
    """How far a call has come."""

    WAITING = enum.auto()  # for its shard or its turn, so its task may be cancelled
    ENTERED = enum.auto()  # it is its shard's work, and waits for the shard's stored value
    BEGUN = enum.auto()  # its handler was called


@dataclass(slots=True, eq=False)
class Incoming:
    """A call at its owner."""

    _link: OwnerLink
    frame: Ask
    phase: Phase = Phase.WAITING
    task: asyncio.Task[None] | None = None  # once it has had to wait
    timer: asyncio.TimerHandle | None = None  # if it has had to wait before it began
    request: object = None  # once it is decoded
    turn: Turn | None = None  # for a plain handler
    is_over: bool = False
    """Whether it was answered or dropped. Its handler must not begin then."""

    def answer(self, outcome: Outcome, value: bytes) -> None:
        """Answer the call, unless it is over."""
        if not self.is_over:
            self.is_over = True
            self._link.answer(self.frame.number, outcome, value)

    def fail(self, outcome: Outcome, text: str) -> None:
        """Answer with an outcome that has a text."""
        self.answer(outcome, frames.encode_text(text))

    def drop(self) -> None:
        """Keep the call from beginning. A handler that has begun goes on."""
        self.is_over = True
        if self.phase is Phase.WAITING and self.task is not None:
            self.task.cancel()

    def refuse_unless_begun(self, outcome: Outcome, text: str) -> None:
        """Tell the caller that the call will not begin, if that is still possible."""
        if self.phase is not Phase.BEGUN:
            self.fail(outcome, text)
            self.drop()


class OwnerLink(BaseLink):
    """Takes the calls of one router, for as long as that has a valid ticket."""

    channels: dict[int, Incoming]
    batch_bytes_max = frames.BATCH_BYTES_MAX

    def __init__(
        self,
        wire: Wire,
        tickets: str,
        valid_digests: Callable[[], Collection[str]],
        begin: Callable[[Incoming], object],
    ) -> None:
        self.channels = {}
        self._wire: Final = wire
        self._digests = digests_of(tickets)
        self._valid_digests: Final = valid_digests
        self._begin: Final = begin
        self._loop: Final = asyncio.get_running_loop()
        self._context: Final = contextvars.copy_context()
        self._unsent: list[Answer] = []
        self._unsent_bytes = 0
        self._is_flush_due = False
        self._rejections = 0

    @property
    def has_ticket(self) -> bool:
        """Whether the router may still call."""
        return not self._digests.isdisjoint(self._valid_digests())

    def receive(self, batch: bytes) -> bool:
        """Begin the calls. The answers of those that do not wait leave in one message."""
        if not self.is_open:
            return True  # the router takes the goodbye as a rejection of these calls
        try:
            received = frames.decode_from_caller(batch)
        except frames.UNREADABLE as error:
            _log.warning("call_link_unreadable error=%s", error)
            return False
        was_due, self._is_flush_due = self._is_flush_due, True
        refusal = self._refusal(len(received))
        for frame in received:
            if isinstance(frame, Ask):
                if frame.number in self.channels:
                    return False
                call = self.channels[frame.number] = Incoming(self, frame)
                if refusal is None:
                    self._begin(call)
                else:
                    call.fail(*refusal)
            elif isinstance(frame, Drop):
                if (dropped := self.channels.pop(frame.number, None)) is not None:
                    dropped.drop()
            else:
                self._digests = digests_of(frame.tickets)
                refusal = self._refusal(0)
        self._is_flush_due = was_due
        self.flush()
        return self._rejections <= _REJECTIONS_MAX

    def _refusal(self, count: int) -> tuple[Outcome, str] | None:
        """Return why the link's calls cannot begin now, if so."""
        wire = self._wire
        if wire.is_full and wire.transport.get_write_buffer_size() > _BACKLOG_BYTES_MAX:
            self._rejections += count
            return Outcome.REJECTED, "the router has not read its earlier answers"
        self._rejections = 0
        return None if self.has_ticket else (Outcome.NO_TICKET, NO_TICKET)

    def answer(self, number: int, outcome: Outcome, value: bytes) -> None:
        """Queue an answer. It leaves at the latest after this iteration of the event loop."""
        self.channels.pop(number, None)
        self._unsent.append(Answer(number, outcome, value))
        self._unsent_bytes += frames.FRAME_BYTES + len(value)
        if self._unsent_bytes >= frames.FLUSH_BYTES or not (self.channels or self._is_flush_due):
            self.flush()
        elif not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self._end_iteration, context=self._context)

    def _end_iteration(self) -> None:
        self._is_flush_due = False
        self.flush()

    def flush(self) -> None:
        """Send the queued answers."""
        if self._unsent:
            batch, self._unsent, self._unsent_bytes = self._unsent, [], 0
            self._wire.write(frames.encode(batch))

    def say_goodbye(self) -> None:
        """Take no more calls. The router retries all but those whose handler has begun."""
        if not self.is_open:
            return
        for call in list(self.channels.values()):
            if call.phase is Phase.BEGUN:
                call.fail(Outcome.UNKNOWN, "the owner has exited while the handler was running")
        self.end()
        self.answer(0, Outcome.GOODBYE, b"")

    def dismiss(self) -> None:
        """Say goodbye, and close the connection whatever the router does."""
        self.say_goodbye()
        self.flush()
        self._wire.transport.close()

    def end(self) -> None:
        """Drop the calls that have not begun."""
        self.is_open = False
        calls, self.channels = self.channels, {}
        for call in calls.values():
            call.drop()
