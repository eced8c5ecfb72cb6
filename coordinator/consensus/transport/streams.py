"""Carry byte streams over a link, beside the Raft messages.

A stream is an asyncio transport that connects to a named service of the peer. Each stream has a
window, so a slow reader holds up only itself. All streams of a link share another, which bounds
the bytes that a Raft message can queue behind.
"""

import asyncio
import itertools
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Final

from coordinator.consensus.base.adapter import logger
from coordinator.consensus.base.codec import Malformed, Message, pack
from coordinator.consensus.transport.connection import Link

LINK_WINDOW_BYTES: Final = 512 << 10
"""Unacknowledged bytes per link and direction: 40 ms at 100 Mbit/s."""
STREAM_WINDOW_BYTES: Final = 256 << 10
"""Half of the link's window, so that an urgent stream leaves room for the others."""
CHUNK_BYTES: Final = 64 << 10
"""The unit in which streams take turns and bytes are acknowledged."""
FRAMES_MAX: Final = 256
"""Frames per message, which bounds the receiver's work between two Raft messages."""
STREAMS_MAX: Final = 4096

OPEN, DATA, ACK, CLOSE, RESET, REFUSE = range(6)
_VALUE_TYPES: Final = {OPEN: str, DATA: bytes, ACK: int, CLOSE: int, RESET: int, REFUSE: int}
_LINK: Final = 0
"""The stream number that acknowledges bytes of the whole link."""

Services = Mapping[str, Callable[[], asyncio.Protocol]]
"""Service name -> factory of the protocol that serves one stream."""


class Stream(asyncio.Transport):
    """One end of a stream.

    Its protocol loses the connection with ConnectionRefusedError if the peer read nothing, and with
    ConnectionResetError if the stream or the link was aborted.
    """

    def __init__(self, owner: Multiplexer, number: int, protocol: asyncio.Protocol) -> None:
        super().__init__({"peername": owner.peer_address})
        self.number = number
        self.is_urgent = False
        """Whether this end sends before all other streams."""
        self._owner = owner
        self._protocol: asyncio.Protocol | None = protocol
        self._unsent: deque[memoryview] = deque()
        self._unsent_bytes = 0
        self._window = STREAM_WINDOW_BYTES
        self._unacknowledged = 0
        self._is_reading = True
        self._is_writer_paused = False
        self._is_closing = False

    def write(self, data: Any) -> None:
        """Queue bytes, and pause the protocol if more than a chunk is queued."""
        if self._is_closing or self._protocol is None or not data:
            return
        self._unsent.append(memoryview(bytes(data)))
        self._unsent_bytes += len(data)
        self._owner.schedule(self)
        if self._unsent_bytes > CHUNK_BYTES and not self._is_writer_paused:
            self._is_writer_paused = True
            self._protocol.pause_writing()

    def get_write_buffer_size(self) -> int:
        """Return the number of queued bytes."""
        return self._unsent_bytes

    def can_write_eof(self) -> bool:
        """Return False: both directions close together."""
        return False

    def pause_reading(self) -> None:
        """Stop acknowledging. Up to one window of data may still be delivered."""
        self._is_reading = False

    def resume_reading(self) -> None:
        """Let the peer send again."""
        self._is_reading = True
        self._acknowledge()

    def is_closing(self) -> bool:
        """Return whether writes are ignored."""
        return self._is_closing

    def close(self) -> None:
        """Close after the queued bytes have been sent."""
        if not self._is_closing:
            self._is_closing = True
            self._owner.schedule(self)

    def abort(self) -> None:
        """Close immediately and discard the queued bytes."""
        if self._protocol is not None:
            self._owner.send(self.number, RESET)
            self.end(ConnectionResetError("the stream was aborted"))

    # Called by the multiplexer.

    def send_chunk(self, limit: int) -> int:
        """Send up to `limit` queued bytes and return their number."""
        if self._protocol is None:
            return 0
        size = min(limit, self._window, len(self._unsent[0])) if self._unsent else 0
        if size:
            data = self._unsent.popleft()
            if len(data) > size:
                self._unsent.appendleft(data[size:])
            self._unsent_bytes -= size
            self._window -= size
            self._owner.send(self.number, DATA, data[:size])
        if self._unsent:
            if self._window:
                self._owner.schedule(self)
        elif self._is_closing:
            self._owner.send(self.number, CLOSE)
            self.end(None)
        elif self._is_writer_paused:
            self._is_writer_paused = False
            self._protocol.resume_writing()
        return size

    def receive(self, kind: int, value: Any) -> None:
        """Handle a frame from the other end."""
        if kind == DATA:
            self._deliver(value)
        elif kind == ACK:
            self._window += value
            self._owner.schedule(self)
        elif kind == REFUSE:
            self.end(ConnectionRefusedError("the peer refused the stream"))
        else:
            self.end(None if kind == CLOSE else ConnectionResetError("the peer aborted the stream"))

    def _deliver(self, data: bytes) -> None:
        self._unacknowledged += len(data)
        if self._unacknowledged > STREAM_WINDOW_BYTES:
            raise Malformed("a stream exceeded its window")
        if self._protocol is not None and not self._is_closing:
            try:
                self._protocol.data_received(data)
            except Exception:  # noqa: BLE001 - a service must not break the link
                logger.exception("stream_failed")
                self.abort()
        self._acknowledge()

    def _acknowledge(self) -> None:
        if self._is_reading and self._unacknowledged >= CHUNK_BYTES:
            self._owner.send(self.number, ACK, self._unacknowledged)
            self._unacknowledged = 0

    def end(self, error: Exception | None) -> None:
        """Release the stream and inform its protocol."""
        protocol, self._protocol = self._protocol, None
        if protocol is not None:
            self._is_closing = True
            self._unsent.clear()
            del self._owner.streams[self.number]
            self._owner.loop.call_soon(protocol.connection_lost, error)


class Multiplexer:
    """The streams of one link. Their frames are sent together, once per event loop iteration."""

    def __init__(self, link: Link, services: Services) -> None:
        self.loop = asyncio.get_running_loop()
        self.peer_address = link.transport and link.transport.get_extra_info("peername")
        self.streams: dict[int, Stream] = {}
        self._link = link
        self._services = services
        self._numbers = itertools.count(1 if link.is_outbound else 2, 2)
        self._frames: list[tuple[int, int, object]] = []
        self._urgent: dict[Stream, None] = {}
        self._ready: dict[Stream, None] = {}
        self._window = LINK_WINDOW_BYTES
        self._unacknowledged = 0
        self._is_scheduled = False

    def open(self, service: str, protocol: asyncio.Protocol) -> Stream:
        """Connect `protocol` to a service of the peer. It can write without waiting for a reply."""
        number = next(self._numbers)
        self.send(number, OPEN, service)
        stream = self._attach(number, protocol)
        if not self._link.is_up:
            stream.end(ConnectionRefusedError("the link is closed"))
        return stream

    def _attach(self, number: int, protocol: asyncio.Protocol) -> Stream:
        stream = self.streams[number] = Stream(self, number, protocol)
        protocol.connection_made(stream)
        return stream

    def close(self) -> None:
        """End all streams, because the link has closed."""
        for stream in list(self.streams.values()):
            stream.end(ConnectionResetError("the link closed"))
        self._urgent.clear()
        self._ready.clear()

    def receive(self, message: Message) -> None:
        """Handle a `streams` message. Raises Malformed."""
        for number, kind, value in map(_check_frame, message["frames"]):
            if kind == DATA:
                self._unacknowledged += len(value)
            if number in self.streams:
                self.streams[number].receive(kind, value)
            elif number == _LINK and kind == ACK:
                self._window += value
                self._flush_soon()
            elif kind == OPEN and value in self._services and len(self.streams) < STREAMS_MAX:
                self._attach(number, self._services[value]())
            elif kind == OPEN:
                self.send(number, REFUSE)
        if self._unacknowledged >= CHUNK_BYTES:
            self.send(_LINK, ACK, self._unacknowledged)
            self._unacknowledged = 0

    def send(self, number: int, kind: int, value: object = 0) -> None:
        """Add a frame to the next message."""
        self._frames.append((number, kind, value))
        self._flush_soon()

    def schedule(self, stream: Stream) -> None:
        """Queue a stream for its turn to send."""
        (self._urgent if stream.is_urgent else self._ready)[stream] = None
        self._flush_soon()

    def _flush_soon(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self.loop.call_soon(self._flush)

    def _flush(self) -> None:
        while self._window and (queue := self._urgent or self._ready):
            stream = next(iter(queue))
            del queue[stream]
            self._window -= stream.send_chunk(min(CHUNK_BYTES, self._window))
        self._is_scheduled = False
        frames, self._frames = self._frames, []
        for start in range(0, len(frames), FRAMES_MAX):
            batch = frames[start : start + FRAMES_MAX]
            self._link.write((pack({"type": "streams", "frames": batch}),))


def _check_frame(frame: object) -> tuple[int, int, Any]:
    match frame:
        case (int(number), int(kind), value) if type(value) is _VALUE_TYPES.get(kind):
            if not isinstance(value, int) or 0 <= value <= LINK_WINDOW_BYTES:
                return number, kind, value
    raise Malformed("a stream frame must be (number, kind, value)")
