"""A router's links to the executors that it calls.

A call waits in its link's queue until it is written, which is at once unless the socket is full. It
can have begun only from then on, and until its owner rejects it.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Collection
from typing import Final, Protocol

from msgspec.structs import replace

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.link import call_frames as frames
from shard_coordinator.link.base import BaseLink
from shard_coordinator.link.call_frames import Answer, Ask, Drop, More, Outcome, Tickets
from shard_coordinator.link.in_process import connect_in_process, is_simulated, listeners
from shard_coordinator.link.peers import LinkClient, LinkRefusedError
from shard_coordinator.link.wire import Wire
from shard_coordinator.routing.call_keys import CallKeys
from shard_coordinator.values.marks import for_old_worker

_log: Final = logging.getLogger("shard_coordinator.router")

_ERROR_CHARS_MAX: Final = 1024

# An owner closes a link on which nothing has arrived for 25 s. A router pings one with TLS every
# second, and one within its process every 15 s.
_PAUSE_S: Final = 5.0
_PAUSE_WITH_TLS_S: Final = 20.0
_READ_S: Final = 0.05


class Outgoing(Protocol):
    """What a link needs of a call. It calls one of the methods, after it has let go of the call."""

    frame: Ask
    is_sent: bool

    def answer(self, answer: Answer) -> None:
        """Take the owner's answer."""

    def go_on(self, answer: Answer) -> None:
        """Take an answer of a stream that is not its last. The link keeps the call."""

    def retry(self, cause: str) -> None:
        """Note that the call has not begun, and cannot begin through this link."""

    def lose(self, cause: str) -> None:
        """Note that the call was sent, and will get no answer."""


class CallLink(BaseLink):
    """The router's side of one connection."""

    channels: dict[int, Outgoing]
    batch_bytes_max = frames.BATCH_BYTES_MAX

    def __init__(self, wire: Wire, keys: CallKeys) -> None:
        super().__init__()
        self.channels = {}
        self._wire: Final = wire
        self.is_old: Final = wire.protocol == frames.OLD_PROTOCOL
        self._keys: Final = keys
        self._queue: Final[deque[int]] = deque()
        self._notes: list[frames.CallerFrame] = []  # the frames that are not calls
        self._opened = 0
        self._has_one_caller = True  # as the last message of answers suggests
        self._pause_s: Final = _PAUSE_S if wire.tls is None else _PAUSE_WITH_TLS_S
        self._awake_at = lease_now_s()
        self._is_held = False  # after a pause, until the owner has answered a ping
        self._ping: asyncio.TimerHandle | None = None  # until that is sent
        wire.on_room = self.flush

    def add(self, call: Outgoing, *, may_flush: bool) -> None:
        """Queue a call. It leaves with the others of this iteration of the event loop.

        If it `may_flush`, it leaves at once when no others are likely to follow: the link is idle,
        and its last answer has come alone.
        """
        number = self._opened = call.frame.number = self._opened + 1
        is_alone = may_flush and self._has_one_caller and not self.channels
        self.channels[number] = call
        self._queue.append(number)
        if is_alone:
            self.flush()
        elif not self._is_flush_due:  # saves most calls a function call
            self.flush_soon()

    def withdraw(self, call: Outgoing) -> None:
        """Let go of a call, and ask its owner not to begin it."""
        del self.channels[call.frame.number]
        if call.is_sent:
            self._send_note(Drop(call.frame.number))
        elif len(self._queue) > 2 * len(self.channels):  # while the socket is full
            numbers = [number for number in self._queue if number in self.channels]
            self._queue.clear()
            self._queue.extend(numbers)

    def report_error(self, frame: Ask, error: str) -> None:
        """Tell the owner why a call that it got has failed here, unless the socket is full."""
        if not self._wire.is_full:
            text = frames.encode_text(error[:_ERROR_CHARS_MAX])
            self._send_note(Drop(frame.number, frame.method, frame.key, text))

    def renew_tickets(self, tickets: str) -> None:
        """Keep the right to call after a renewal of the keys."""
        self._send_note(Tickets(str(tickets)))

    def ask_for_more(self, stream: Outgoing, size: int) -> None:
        """Tell a stream's owner that its reader has taken items of this size."""
        self._send_note(More(stream.frame.number, size))

    def _send_note(self, frame: Drop | More | Tickets) -> None:
        self._notes.append(frame)
        self.flush_soon()

    def look_for_pause(self) -> None:
        """Hold the queue if the event loop has stood still. Call this at every tick too.

        The owner may then have closed the quiet link. A call that is written before the router has
        read that would count as sent, and could not be repeated. The ping waits until older
        messages have been read, so that none of them is taken for its answer.
        """
        awake_at, self._awake_at = self._awake_at, lease_now_s()
        if self._awake_at - awake_at >= self._pause_s and self._ping is None:
            self._is_held = True
            self._ping = self.loop.call_later(_READ_S, self._send_ping, context=self._context)

    def _send_ping(self) -> None:
        self._ping = None
        self._wire.ping()

    def flush(self) -> None:
        """Write the queued frames, as far as the socket takes them."""
        self.look_for_pause()
        if self._is_held:
            return
        queue, wire, calls = self._queue, self._wire, self.channels
        while (queue or self._notes) and not (wire.is_full or wire.transport.is_closing()):
            batch, self._notes, size = self._notes, [], 0
            while queue and size < frames.FLUSH_BYTES:
                if (call := calls.get(queue.popleft())) is not None:
                    call.is_sent = True
                    frame = _for_old_owner(call.frame) if self.is_old else call.frame
                    batch.append(frame)
                    size += frames.FRAME_BYTES + len(frame.value)
                    if frame.metadata or frame.trace:
                        size += len(frame.metadata) + len(frame.trace)
            wire.write(frames.encode(batch))

    def receive(self, batch: bytes) -> bool:
        """Pass answers to their calls."""
        try:
            answers = frames.decode_from_owner(batch)
        except frames.UNREADABLE as error:
            _log.warning("call_link_unreadable error=%s", error)
            return False
        self._has_one_caller = len(answers) <= 1
        if self._is_held and self._ping is None:
            self._is_held = False
            self.flush_soon()
        for answer in answers:
            outcome = answer.outcome
            if outcome:  # most are 0, and a member is slow to read
                if outcome in _NOT_LAST:
                    if (stream := self.channels.get(answer.number)) is not None:
                        stream.go_on(answer)
                    continue
                if outcome == Outcome.GOODBYE:
                    self.has_got_goodbye = True
                    self.end()
                    return False
            if (call := self.channels.pop(answer.number, None)) is None:
                continue
            if outcome in _REJECTIONS:
                if outcome == Outcome.NO_TICKET:
                    self._keys.note_refusal()
                call.retry(frames.without_controls(answer.value.decode(errors="replace")))
            else:
                call.answer(answer)
        return True

    def end(self) -> None:
        """Let go of all calls."""
        self.is_open = False
        calls, self.channels = self.channels, {}
        self._queue.clear()
        for call in calls.values():
            if call.is_sent and not self.has_got_goodbye:
                call.lose("the connection to it has ended")
            else:
                call.retry("the connection has ended")


_NOT_LAST: Final = frozenset({Outcome.OPENED, Outcome.ITEM})
_REJECTIONS: Final = frozenset({Outcome.REJECTED, Outcome.NO_TICKET})


def _for_old_owner(frame: Ask) -> Ask:
    """Return a copy, because the call's next owner may be of this release."""
    return replace(frame, value=for_old_worker(frame.value))


class CallLinks(LinkClient[CallLink]):
    """Keeps one link to each executor that the router has called."""

    protocols = frames.CALLS_PROTOCOLS
    advice = "check firewalls, and SHARDCTL_PEER_HOST or SHARDCTL_ADVERTISE_HOST of that executor"

    def __init__(self, keys: CallKeys) -> None:
        super().__init__(_log)
        self._keys: Final = keys
        self.called: Final[set[str]] = set()
        """The addresses for whose links a call has waited."""
        keys.on_change = self._renew_tickets

    async def link(self, address: str, own_name: str) -> CallLink:
        """Return the link for a call."""
        self.called.add(address)
        return await super().link(address, own_name)

    def forget_all_but(self, addresses: Collection[str]) -> None:
        """Also drop them from `called`."""
        super().forget_all_but(addresses)
        self.called.intersection_update(addresses)

    def _renew_tickets(self) -> None:
        for address, link in self._open.items():
            link.renew_tickets(self._keys.tickets(address))

    def look_for_pause(self) -> None:
        """See `CallLink.look_for_pause`."""
        for link in self._open.values():
            link.look_for_pause()

    async def _connect(self, address: str) -> Wire:
        """Use no Unix socket, on which only a web worker can check who has answered."""
        if address in listeners or is_simulated(address):
            return await connect_in_process(address)
        return await self._dialer.connect(address)

    async def _shake_hands(self, wire: Wire, address: str, name: str) -> None:
        if wire.has_other_protocol(self.protocols):
            raise LinkRefusedError("that port takes no calls of this version")
        wire.write_handshake(name, self._keys.tickets(address))
        refusal, _ = await wire.read_handshake()
        if refusal:
            self._keys.note_refusal()
            raise LinkRefusedError(f"{refusal}; {self._keys.explain_refusal()}")

    def _open_link(self, wire: Wire, address: str) -> CallLink:
        link = CallLink(wire, self._keys)
        link.renew_tickets(self._keys.tickets(address))  # they may be newer than the handshake's
        return wire.attach(link)
