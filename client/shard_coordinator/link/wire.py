"""Carries a link's batches over a TLS or Unix socket, each with a four-byte length in front.

The first message in each direction belongs to the handshake in `peers`. An empty one is a ping.
"""

import asyncio
import math
import threading
from collections.abc import Callable, Collection
from typing import Any, Final, cast

import msgspec

from shard_coordinator._support.forks import close_in_children
from shard_coordinator._support.secret_values import Secret
from shard_coordinator.link.base import BaseLink
from shard_coordinator.link.channels import EMPTY_BATCH, Link, OnOpen

PROTOCOL: Final = "shard-link/2"  # for ALPN
CONNECT_TIMEOUT_S: Final = 3.0  # including the handshake
_HANDSHAKE_BYTES_MAX: Final = 4096
_PING: Final = bytes(4)  # the length of an empty message
_CLOSE_TIMEOUT_S: Final = 0.5
_BACKLOG_RESPONSE_S: Final = 0.5


class _Scratch(threading.local):
    """Where the transports of one thread put what they read. A wire copies it out at once.

    Without it, each read allocates this much, and the C library may map fresh memory for that.
    """

    def __init__(self) -> None:
        self.view = memoryview(bytearray(256 << 10))


_scratch: Final = _Scratch()


class Wire(asyncio.BufferedProtocol):
    """One end of a connection between two workers."""

    transport: asyncio.Transport
    tls: Any  # the connection's `ssl.SSLObject`, or None on a Unix socket
    is_to_other_machine = False  # the two ends have different IP addresses
    protocol: str | None = None  # on which the two ends of a TLS connection have agreed

    def __init__(self, on_connected: Callable[[Wire], object] = lambda _wire: None) -> None:
        self._loop: Final = asyncio.get_running_loop()
        self._on_connected: Final = on_connected
        self._handshake: Final[asyncio.Future[bytes]] = self._loop.create_future()
        self._is_closed: Final = asyncio.Event()
        self.link: BaseLink | None = None
        self.is_full = False
        """Whether further writes would only be buffered."""
        self.on_room: Callable[[], object] | None = None
        """Called when that has ended."""
        self._buffer = bytearray()
        self.reads = 0
        """How often data has arrived."""
        self.responses = 0
        """The same without pings, which the other worker also sends if nothing reaches it."""
        self._responded_at = -math.inf

    def has_other_protocol(self, protocols: Collection[str]) -> bool:
        """Whether the other end of a TLS connection has agreed to none of these protocols."""
        return self.tls is not None and self.protocol not in protocols

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep forked children from hiding this worker's crash by holding the socket open."""
        self.transport = cast("asyncio.Transport", transport)
        socket = transport.get_extra_info("socket")
        if socket is not None and socket.fileno() >= 0:
            close_in_children(self, [socket.fileno()])
        self.tls = transport.get_extra_info("ssl_object")
        if self.tls is not None:
            self.protocol = self.tls.selected_alpn_protocol()
            own, other = map(transport.get_extra_info, ("sockname", "peername"))
            self.is_to_other_machine = bool(own and other and own[0] != other[0])
        self._on_connected(self)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - the protocol's name
        """End the link, and with it all its requests."""
        self._is_closed.set()
        if self.link is not None:
            self.link.end()
        elif not self._handshake.done():
            self._handshake.set_result(b"")

    def pause_writing(self) -> None:
        """Set `is_full`."""
        self.is_full = True

    def resume_writing(self) -> None:
        """Clear `is_full`. The link writes later, because some transports are still sending now."""
        self.is_full = False
        if self.on_room is not None:
            self._loop.call_soon(self.on_room)

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002 - the protocol's name
        """Return the memory for the next read."""
        return _scratch.view

    def buffer_updated(self, nbytes: int) -> None:
        """Take what has been read."""
        self.data_received(_scratch.view[:nbytes])

    def data_received(self, data: bytes | memoryview) -> None:
        """Pass each complete message on."""
        self.reads += 1
        if data != _PING:
            self.responses += 1
        if self.link and not self._buffer and len(data) - 4 == int.from_bytes(data[:4]) > 0:
            self._receive(self.link, bytes(data[4:]))  # the usual case
            return
        buffer = self._buffer
        buffer += data
        while len(buffer) >= (end := 4 + int.from_bytes(buffer[:4])):
            if self.link is None and self._handshake.done():
                break  # the rest waits for `open_link`
            message = bytes(memoryview(buffer)[4:end])
            del buffer[:end]
            if self.link is None:
                self._handshake.set_result(message)
            elif message:
                self._receive(self.link, message)
            else:
                self.write(EMPTY_BATCH)
        if len(buffer) > (_HANDSHAKE_BYTES_MAX if self.link is None else self.link.batch_bytes_max):
            self.transport.abort()
        elif self.link and buffer and self._loop.time() >= self._responded_at + _BACKLOG_RESPONSE_S:
            # On a slow network, the other worker's ping is queued behind this data.
            self._responded_at = self._loop.time()
            self.write(EMPTY_BATCH)

    def _receive(self, link: BaseLink, batch: bytes) -> None:
        if not link.receive(batch):
            self.abort()

    def write(self, message: bytes) -> None:
        """Send a message. The windows of the channels bound how much the transport buffers."""
        if not self.transport.is_closing():
            self.transport.write(len(message).to_bytes(4) + message)

    def ping(self) -> None:
        """Ask the other worker for an empty batch."""
        self.write(b"")

    def write_handshake(self, *texts: str) -> None:
        """Send this side's part of the handshake."""
        self.write(msgspec.msgpack.encode([*map(str, texts)]))

    async def read_handshake(self) -> tuple[str, str]:
        """Return the other side's part of the handshake. Raises ConnectionError."""
        try:
            text, proof = msgspec.msgpack.decode(await self._handshake, type=tuple[str, str])
        except msgspec.DecodeError:
            raise ConnectionResetError("the connection ended during the handshake") from None
        return text, Secret(proof)

    def open_link(self, on_open: OnOpen | None = None) -> Link:
        """End the handshake, and return a link for web requests."""
        return self.attach(Link(self.write, on_open))

    def attach[L: BaseLink](self, link: L) -> L:
        """End the handshake, and pass all further messages to the link."""
        self.link = link
        self.data_received(b"")
        if self._is_closed.is_set():
            self.connection_lost(None)
        return link

    async def wait_closed(self) -> None:
        """Wait until the connection has ended."""
        await self._is_closed.wait()

    async def close(self) -> None:
        """Send what is queued, if that takes only a moment, and close the connection."""
        if self.link is not None:
            self.link.flush()
        if not self.transport.is_closing():
            self.transport.close()
        try:
            async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                await self._is_closed.wait()
        except TimeoutError:
            pass
        finally:
            self.abort()

    def abort(self) -> None:
        """Close the connection at once.

        The link ends first, because `connection_lost` comes in a later iteration of the event
        loop. A request that entered the link in between would fail although it was never sent.
        """
        if self.link is not None:
            self.link.end()
        if not self._is_closed.is_set():
            self.transport.abort()
