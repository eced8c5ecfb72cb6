"""The owner's side of a link that carries calls."""

import itertools
import logging
from collections.abc import Callable, Collection
from typing import Final

from shard_coordinator.executor.calls.incoming import Incoming, Phase, Streaming
from shard_coordinator.executor.calls.unread import SharedMemory, UnreadAnswers
from shard_coordinator.link import call_frames as frames
from shard_coordinator.link.base import BaseLink
from shard_coordinator.link.call_frames import Answer, Ask, Drop, More, Outcome
from shard_coordinator.link.wire import Wire
from shard_coordinator.values.marks import for_old_worker
from shard_coordinator.wire.call_tickets import digest_of

_log: Final = logging.getLogger("shard_coordinator.executor")

NO_TICKET: Final = "the router has no valid key for calls in this namespace"
_BACKLOG_BYTES_MAX: Final = 64 << 20  # of unread answers, beyond which a link's calls are rejected
_WAKE_MAX: Final = 64  # streams in one iteration of the event loop, which may fill the link again
_REJECTIONS_MAX: Final = 1_000_000  # in a row for that reason, beyond which the link ends


def digests_of(tickets: str) -> frozenset[str]:
    """Return the digests of the tickets that a router has sent."""
    return frozenset(map(digest_of, tickets.split(" ", frames.TICKETS_MAX)[: frames.TICKETS_MAX]))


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
        memory: SharedMemory,
        *,
        count_error: Callable[[Drop, Incoming | None], object] = lambda _drop, _call: None,
    ) -> None:
        super().__init__()
        self.channels = {}
        self._wire: Final = wire
        self._is_old: Final = wire.protocol == frames.OLD_PROTOCOL
        self._digests = digests_of(tickets)
        self._valid_digests: Final = valid_digests
        self._begin: Final = begin
        self._count_error: Final = count_error
        self._unsent: list[Answer] = []
        self._unsent_bytes = 0
        self._unread: Final = UnreadAnswers(memory)
        self._rejections = 0
        self._held_streams: Final[dict[Streaming, None]] = {}  # until it has room, oldest first
        wire.on_room = self._write_unread

    @property
    def has_ticket(self) -> bool:
        """Whether the router may still call."""
        return not self._digests.isdisjoint(self._valid_digests())

    @property
    def has_calls(self) -> bool:
        """Whether it has any beside streams, which may never end."""
        return any(call.stream is None for call in self.channels.values())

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
            elif isinstance(frame, More):
                if (read := self.channels.get(frame.number)) and read.stream is not None:
                    read.stream.widen(frame.size)
            elif isinstance(frame, Drop):
                self._drop(frame)
            else:
                self._digests = digests_of(frame.tickets)
                refusal = self._refusal(0)
        self._is_flush_due = was_due
        self.flush()
        return self._rejections <= _REJECTIONS_MAX

    def _drop(self, frame: Drop) -> None:
        call = self.channels.pop(frame.number, None)
        if frame.error and self.has_ticket:
            self._count_error(frame, call)
        if call is not None:
            call.drop()

    def _refusal(self, count: int) -> tuple[Outcome, str] | None:
        """Return why the link's calls cannot begin now, if so."""
        if self._unread.size > _BACKLOG_BYTES_MAX:
            self._rejections += count
            return Outcome.REJECTED, "the router has not read its earlier answers"
        self._rejections = 0
        return None if self.has_ticket else (Outcome.NO_TICKET, NO_TICKET)

    def answer(self, number: int, outcome: Outcome, value: bytes) -> None:
        """Queue an answer. It leaves at the latest after this iteration of the event loop."""
        self.channels.pop(number, None)
        if self._is_old and outcome is Outcome.RETURNED:
            value = for_old_worker(value)
        self._unsent.append(Answer(number, outcome, value))
        self._unsent_bytes += frames.FRAME_BYTES + len(value)
        if self._unsent_bytes >= frames.FLUSH_BYTES or not (self.channels or self._is_flush_due):
            self.flush()
        elif not self._is_flush_due:  # saves most answers a function call
            self.flush_soon()

    def send(self, number: int, outcome: Outcome, value: bytes) -> None:
        """Queue an answer of a stream that is not its last."""
        self._unsent.append(Answer(number, outcome, value))
        self._unsent_bytes += frames.FRAME_BYTES + len(value)
        if self._unsent_bytes >= frames.FLUSH_BYTES:
            self.flush()
        else:
            self.flush_soon()

    def has_room_for(self, stream: Streaming) -> bool:
        """Whether the stream may make another item, behind which answers would have to wait."""
        if self._wire.is_full or self._unread.size:
            self._held_streams[stream] = None
            return False
        return True

    def _wake_streams(self) -> None:
        if self._held_streams and not (self._wire.is_full or self._unread.size):
            for stream in list(itertools.islice(self._held_streams, _WAKE_MAX)):
                del self._held_streams[stream]
                stream.widen()
            self.loop.call_soon(self._wake_streams)

    def flush(self) -> None:
        """Send the queued answers."""
        if not self._unsent:
            return
        message, self._unsent, self._unsent_bytes = frames.encode(self._unsent), [], 0
        if not (self._wire.is_full or self._unread.size):  # a goodbye must follow all answers
            self._wire.write(message)
        elif not self._wire.transport.is_closing():
            try:
                self._unread.add(message)
            except OSError as error:
                self._give_up(error)

    def _write_unread(self) -> None:
        try:
            while self._unread.size and not self._wire.is_full:
                self._wire.write(self._unread.take())
            self._wake_streams()
        except OSError as error:
            self._give_up(error)

    def _give_up(self, error: OSError) -> None:
        """End the connection, so that the router reports its open calls as unknown."""
        hint = "a caller has not read its answers; check it, and the free space of TMPDIR"
        _log.warning("unread_answers_dropped error=%s hint=%s", error, hint)
        self._wire.transport.abort()
        self._unread.clear()

    def say_goodbye(self) -> None:
        """Take no more calls. The router retries all but those whose handler has begun."""
        if not self.is_open:
            return
        for call in list(self.channels.values()):
            if call.phase is Phase.BEGUN:
                call.fail(Outcome.UNKNOWN, "the owner has exited while the handler was running")
                call.drop()
        self._drop_calls()
        self.answer(0, Outcome.GOODBYE, b"")

    def dismiss(self) -> None:
        """Say goodbye, and close the connection unless answers still wait for it."""
        self.say_goodbye()
        self.flush()
        if not self._unread.size:
            self._wire.transport.close()

    def end(self) -> None:
        """Drop the unread answers, and the calls that have not begun."""
        self._unread.clear()
        self._held_streams.clear()
        self._drop_calls()

    def _drop_calls(self) -> None:
        self.is_open = False
        calls, self.channels = self.channels, {}
        for call in calls.values():
            call.drop()
