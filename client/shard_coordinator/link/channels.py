"""Carries the ASGI messages of many requests over one connection between two workers.

A link sends batches, each a MessagePack list of `[channel, kind, payload]` frames. A channel is one
request. Workers of different versions talk to each other during a deploy, so an incompatible change
needs a new protocol name in `wire`.
"""

import asyncio
import enum
import math
import sys
import time
from collections import deque
from collections.abc import Callable, MutableMapping
from typing import Any, Final

import msgspec

from shard_coordinator.link.base import BaseLink
from shard_coordinator.link.control import Control
from shard_coordinator.link.portable import to_builtin

Message = MutableMapping[str, Any]  # of ASGI

# Unread bytes per channel and direction, so that a slow client delays only its own request.
WINDOW_BYTES: Final = 256 * 1024
_BURST_S: Final = 0.005  # whole responses within this time may share a batch
_SLOW_CHECK_S: Final = 0.05
_MESSAGE_BYTES: Final = 512  # added to each message's size, which also bounds empty messages


class Kind(enum.IntEnum):
    """The type of a frame. Those from `END` on close their channel."""

    OPEN = 0  # a new request
    MESSAGE = 1  # an ASGI message
    CREDIT = 2  # the receiver has consumed so many bytes
    READ = 3  # the owner wants the client's messages; with the payload True, only its disconnect
    GOODBYE = 4  # the owner is exiting, and rejects all open and future channels
    END = 5  # the application returned
    REJECT = 6  # the application never saw the request
    FAIL = 7  # the application raised an exception; the payload describes it
    ABORT = 8  # the other side is gone
    RESPONSE = 9  # the start and the whole body of an HTTP response


_encode: Final = msgspec.msgpack.Encoder(enc_hook=to_builtin).encode
_decode: Final = msgspec.msgpack.Decoder(list[tuple[int, Kind, Any]]).decode
EMPTY_BATCH: Final = _encode([])

_Frame = list[Any]  # `[channel, kind, payload]`, with the payload already encoded

OnOpen = Callable[["Channel", Any], None]
"""Receives each channel that the other worker opens, and its request."""


class Channel:
    """One side of a forwarded request."""

    key = ""
    """The request's shard, on the forwarding side."""
    last: tuple[Kind, Any] | None = None
    """The frame that closed the channel."""
    is_unwanted = False
    """On the owner's side: whether the forwarder is gone, or has asked to end this long poll."""
    on_unwanted: Callable[[], object] | None = None
    """Called at each of those two events."""
    on_slow: Callable[[], object] | None = None
    """See `call_if_slow`."""
    _window = WINDOW_BYTES
    _consumed = 0
    _start: _Frame | None = None  # the frame of `http.response.start`, until the next message

    def __init__(self, link: Link, number: int) -> None:
        self._link: Final = link
        self._number: Final = number
        self._frames: Final[deque[tuple[Kind, Any]]] = deque()
        self._waiters: Final[list[asyncio.Future[None]]] = []

    async def whole_response(self) -> tuple[Message, bytes] | None:
        """Wait for the first frame. Return its start and body if it is a `RESPONSE`."""
        if not self._frames and self.last is None:
            await self._changed()
        last = self.last
        return last[1] if last is not None and last[0] is Kind.RESPONSE else None

    async def get(self) -> tuple[Kind, Any]:
        """Return the next frame. The closing frame is returned repeatedly."""
        while not self._frames:
            if self.last is not None:
                return self.last
            await self._changed()
        kind, payload = frame = self._frames.popleft()
        if kind is Kind.MESSAGE and self.last is None:
            self._consumed += _size(payload)
            if self._consumed >= WINDOW_BYTES // 2:
                self._link.write(self._number, Kind.CREDIT, self._consumed)
                self._consumed = 0
        return frame

    def peek(self) -> Message | None:
        """Return the next frame's ASGI message, if one has arrived, without consuming it."""
        return self._frames[0][1] if self._frames else None

    async def send(self, message: Message) -> None:
        """Send an ASGI message once there is room. Raises OSError if the channel is closed.

        As ASGI requires, the application's message has left when this returns, because its handler
        may hold the event loop next. The start of a response waits for the body, and a burst of
        whole responses for the end of the iteration.
        """
        start, self._start = self._start, None
        if start is not None and self._complete(start, message):
            self._link.flush_response()
            return
        size = _size(message)
        if size > WINDOW_BYTES + _MESSAGE_BYTES and "body" in message:
            body = memoryview(message["body"])
            for offset in range(0, len(body), WINDOW_BYTES):
                end = offset + WINDOW_BYTES
                has_more = end < len(body) or message.get("more_body", False)
                await self.send({**message, "body": body[offset:end], "more_body": has_more})
            return
        while self._window <= 0 and self.last is None:
            await self._changed()
        if self.last is not None:
            raise ConnectionResetError("the forwarded request was closed")
        self._window -= size
        frame = self._link.write(self._number, Kind.MESSAGE, message)
        if message["type"] == "http.response.start" and not message.get("trailers"):
            self._start = frame
        elif self._link.is_at_owner:
            self._link.flush()

    def _complete(self, start: _Frame, message: Message) -> bool:
        """Put a whole, small body into the frame of its response's start, if that is unsent."""
        body = message.get("body", b"")
        is_whole = message["type"] == "http.response.body" and not message.get("more_body")
        is_small = type(body) is bytes and len(body) <= WINDOW_BYTES
        if not (is_whole and is_small and self.last is None and self._link.can_change(start)):
            return False
        start[1:] = Kind.RESPONSE, (start[2], body)
        self.deliver(Kind.RESPONSE, None)
        return True

    def call_if_slow(self, callback: Callable[[], object]) -> None:
        """Call back within 0.1 s, unless the channel closes soon."""
        self.on_slow = callback
        self._link.check_later(self._number)

    def lift_window(self) -> None:
        """Send all further messages without waiting for room."""
        self.deliver(Kind.CREDIT, sys.maxsize)

    def request_messages(self) -> None:
        """Ask the forwarding worker to start reading from its client."""
        self._link.write(self._number, Kind.READ, None)

    def request_disconnect(self) -> None:
        """Ask for nothing but the client's disconnect, so that the request can still be retried."""
        self._link.write(self._number, Kind.READ, payload=True)

    def ask_to_end_poll(self) -> None:
        """Send `Control.END_POLL` for this channel, which stays open for the poll's response."""
        if self.last is None:
            scope = {"headers": [], "channel": self._number}
            self._link.open((Control.END_POLL, scope, None)).close(Kind.ABORT)

    def end_named_poll(self, scope: Message) -> None:
        """Act on the `Control.END_POLL` that has opened this channel."""
        if (poll := self._link.channels.get(scope["channel"])) is not None:
            poll._set_unwanted()  # noqa: SLF001 - same class

    def _set_unwanted(self) -> None:
        self.is_unwanted = True
        if self.on_unwanted is not None:
            self.on_unwanted()

    def close(self, kind: Kind, reason: object = "") -> None:
        """Close both sides, unless the channel is already closed."""
        if self.last is None:
            self._link.write(self._number, kind, reason)
            self.deliver(kind, reason)

    def deliver(self, kind: Kind, payload: Any) -> None:
        """Accept a frame from the link."""
        if kind >= Kind.END:
            self.last = kind, payload
            del self._link.channels[self._number]
            if kind is Kind.ABORT:
                self._set_unwanted()
        elif kind is Kind.CREDIT:
            self._window += payload
        else:
            self._frames.append((kind, payload))
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    async def _changed(self) -> None:
        waiter = self._link.loop.create_future()
        self._waiters.append(waiter)
        try:
            await waiter
        finally:
            self._waiters.remove(waiter)


def _size(message: Message) -> int:
    data = message.get("body") or message.get("bytes") or message.get("text") or b""
    return _MESSAGE_BYTES + len(data)


class Link(BaseLink):
    """One side of a connection. The forwarding worker opens channels, and the owner serves them."""

    channels: dict[int, Channel]

    def __init__(self, send_batch: Callable[[bytes], None], on_open: OnOpen | None = None) -> None:
        super().__init__()
        self.channels = {}
        self.is_at_owner: Final = on_open is not None
        self._send_batch: Final = send_batch
        self._on_open: Final = on_open
        self._unsent: list[_Frame] = []
        self._burst_ends_at = -math.inf
        self._unchecked: list[int] = []  # channels, for `check_later`
        self._checked_once: list[int] = []
        self._slow_check: asyncio.TimerHandle | None = None
        self._opened = 0

    def open(self, request: object) -> Channel:
        """Send a new request. The link must be open."""
        self._opened += 1
        self.write(self._opened, Kind.OPEN, request)
        channel = self.channels[self._opened] = Channel(self, self._opened)
        return channel

    async def ask(self, question: Control, **details: object) -> tuple[Kind, Any]:
        """Send a request that is for the other worker itself, and return its first frame."""
        channel = self.open((question, {"headers": [], **details}, None))
        try:
            return await channel.get()
        finally:
            channel.close(Kind.ABORT)

    def write(self, number: int, kind: Kind, payload: object) -> _Frame:
        """Queue a frame. It leaves with the next `flush`, at the latest after this iteration."""
        frame = [number, kind, msgspec.Raw(_encode(payload))]
        self.flush_soon()
        self._unsent.append(frame)
        return frame

    def can_change(self, frame: _Frame) -> bool:
        """Whether the frame may still become a `RESPONSE`, because it is the last one queued."""
        return bool(self._unsent) and self._unsent[-1] is frame

    def flush_response(self) -> None:
        """Send a whole response now, unless it is in a burst and others may follow.

        A batch for each one would cost a light request over a tenth more CPU, and so would a
        suspension in `send`. Work after such a response delays the rest of the burst anyway.
        """
        now = time.monotonic()
        if not self.channels or now >= self._burst_ends_at:
            self._burst_ends_at = now + _BURST_S
            self.flush()

    def check_later(self, number: int) -> None:
        """Call a channel's `on_slow` if it is open at the second check, with one timer for all."""
        if self._slow_check is None:
            self._slow_check = self.loop.call_later(_SLOW_CHECK_S, self._check_slow)
        self._unchecked.append(number)

    def _check_slow(self) -> None:
        for number in self._checked_once:
            if (channel := self.channels.get(number)) is not None and channel.on_slow is not None:
                channel.on_slow()
        self._checked_once, self._unchecked, self._slow_check = self._unchecked, [], None
        if self._checked_once:
            self._slow_check = self.loop.call_later(_SLOW_CHECK_S, self._check_slow)

    def flush(self) -> None:
        """Send the queued frames."""
        if self._unsent:
            batch, self._unsent = self._unsent, []
            self._send_batch(_encode(batch))

    def say_goodbye(self) -> None:
        """Stop accepting requests, and tell the other worker to retry those still on their way."""
        for channel in list(self.channels.values()):
            channel.close(Kind.ABORT, "the owner exited")
        self.is_open = False
        self.write(0, Kind.GOODBYE, None)

    def receive(self, batch: bytes) -> bool:
        """Pass frames to their channels. Return False if the other worker has said goodbye."""
        for number, kind, payload in _decode(batch):
            if (channel := self.channels.get(number)) is not None:
                channel.deliver(kind, payload)
            elif kind is Kind.OPEN and self.is_open and self._on_open is not None:
                channel = self.channels[number] = Channel(self, number)
                self._on_open(channel, payload)
            elif kind is Kind.GOODBYE:
                self.has_got_goodbye = True
                self.end(Kind.REJECT)
                return False
        return True

    def end(self, outcome: Kind = Kind.ABORT) -> None:
        """Close all channels, because the connection has ended."""
        self.is_open = False
        for channel in list(self.channels.values()):
            channel.deliver(outcome, "the connection between the workers ended")
