"""One connection (link) between two members, and its limits.

With TLS, no frame is parsed until the peer's certificate has identified it as a member.
"""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from struct import Struct
from typing import Final, Protocol, cast

from coordinator.consensus.base.codec import (
    FRAME_BYTES_MAX,
    FRAME_HEADER_BYTES,
    HANDSHAKE_BYTES_MAX,
    Malformed,
    Message,
    decode_message,
)
from coordinator.consensus.base.interface import PeerCertificates
from coordinator.consensus.transport.handshake import (
    Hello,
    Rejection,
    decode_hello,
    encode_hello,
    encode_rejection,
)
from coordinator.consensus.transport.tls import TlsSession, Untrusted


@dataclass(slots=True)
class LinkPolicy:
    """Settings for all links of a node. The defaults mimic PySyncObj; patches override them."""

    ping_after_s: float = 3600.0
    """Time without a write after which a link is pinged. PySyncObj sends no pings."""
    dead_after_s: float = 3.5
    extra_timeout_s: Callable[[], float] = lambda: 0.0
    """Returns what `AdaptiveTimeout` currently adds to `dead_after_s`."""
    redial_min_s: float = 5.0
    redial_max_s: float = 5.0
    is_loopback_only: bool = False
    certificates: PeerCertificates | None = None
    """Certificates for mutual TLS, or None for plaintext."""
    checks_cluster: bool = False
    """Reject a hello that is addressed to another node or comes from another cluster."""
    checks_addresses: bool = False
    """Reject a hello that does not state the member's current address."""
    handshake_s: float = 3.0
    """Time limit for a new connection to identify itself."""
    connect_s: float = 1.0
    """Time limit for connecting to one IP address. It does not include the DNS lookup."""
    unidentified_max: int = 8
    """Limit on connections that have not identified themselves: enough for all peers to connect at
    once. Beyond it, the oldest connection is closed."""
    buffered_bytes_max: int = 32 << 20
    """Write buffer size at which the link is closed. The peer catches up later."""
    congested_bytes: int = 8 << 20
    """Write buffer size at which replication to the peer pauses: two of the largest appends."""
    backlog: int = 64


SIZE: Final = Struct("<I")
READ_BUDGET_BYTES: Final = 256 << 10
"""Bytes processed before yielding to the event loop: 2,000 small entries, or 5 ms."""
FRAME_COST_BYTES: Final = 2 << 10
"""Fixed cost added per frame, so that 128 small frames also use up the budget."""
UNIDENTIFIED_BYTES_MAX: Final = 64 << 10
"""Bytes accepted before a valid hello. A TLS handshake with a certificate chain takes 8 KiB."""


class LinkOwner(Protocol):
    """The interface that a link needs from its pool."""

    loop: asyncio.AbstractEventLoop
    policy: LinkPolicy

    def create_session(self, *, is_server: bool) -> TlsSession | None:
        """Return a TLS session for a new connection, or None on a plaintext port."""

    def check_names(self, names: frozenset[str], dialled: str | None) -> Rejection | None:
        """Reject a certificate whose DNS names match no expected peer."""

    def check(
        self, hello: Hello, dialled: str | None, names: frozenset[str] | None
    ) -> Rejection | None:
        """Return why the hello is rejected, or None to accept it."""

    def is_redundant(self, link: Link, peer: str) -> bool:
        """Return whether an established link to `peer` takes precedence over `link`."""

    def hello_to(self, peer: str) -> Hello:
        """Build this node's hello for `peer`."""

    def on_rejected(self, peer: str, rejection: Rejection) -> None:
        """Handle a hello that either side rejected."""

    def add_unidentified(self, link: Link) -> None:
        """Register an inbound connection that has not identified itself yet."""

    def link_up(self, link: Link, hello: Hello) -> None:
        """Register a link that completed its handshake."""

    def link_down(self, link: Link, *, was_up: bool) -> None:
        """Unregister a closed link."""

    def deliver(self, link: Link, message: Message) -> None:
        """Handle a message from an identified peer."""

    def after_read(self) -> None:
        """Run after all messages from one socket read have been delivered."""

    def warn(self, event: str, peer: str, reason: str, level: int = logging.WARNING) -> None:
        """Log a problem with a peer."""


class Link(asyncio.Protocol):
    """A connection: optional TLS, one hello in each direction, then length-prefixed messages."""

    def __init__(self, owner: LinkOwner, dialled: str | None) -> None:
        self._owner = owner
        self._dialled = dialled
        self._buffer = b""
        self._unidentified_bytes = 0
        self._session = owner.create_session(is_server=dialled is None)
        self._deadline: asyncio.TimerHandle | None = None
        self.transport: asyncio.Transport | None = None
        self.hello: Hello | None = None
        self.peer_links: tuple[object, ...] | None = None
        """The members that the peer is connected to. None if it has not reported them."""
        self.is_up = False
        self.heard_at_s = self.written_at_s = 0.0
        self.closed: asyncio.Future[None] = owner.loop.create_future()
        self._budget_used = 0
        self._is_paused = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake. The accepting side waits for the other to send first."""
        # uvloop's transports implement asyncio.Transport without subclassing it.
        self.transport = cast(asyncio.Transport, transport)
        self.heard_at_s = self._owner.loop.time()
        self._deadline = self._owner.loop.call_later(self._owner.policy.handshake_s, self.abort)
        if self._dialled is None:
            self._owner.add_unidentified(self)
        elif self._session is not None:
            self.transport.write(self._session.begin())
        else:
            self.write((encode_hello(self._owner.hello_to(self._dialled)),))

    def data_received(self, data: bytes) -> None:
        """Parse and deliver frames. A protocol violation closes the link."""
        self.heard_at_s = self._owner.loop.time()
        unidentified_bytes = 0 if self.is_up else len(data)
        try:
            if self._session is not None:
                data = self._decrypt(self._session, data)
            self._buffer = self._buffer + data if self._buffer else data
            if self._is_paused:
                return
            self._read_frames()
            if not self.is_up:
                self._count_unidentified(unidentified_bytes)
            self._owner.after_read()
        except Untrusted as error:
            self._owner.warn("link_untrusted", self._peer, str(error))
            if self.transport is not None and error.response:
                self.transport.write(error.response)
            self.close()
        except Malformed as error:
            self._owner.warn("link_malformed", self._peer, str(error))
            self.abort()

    def _pause(self) -> None:
        """Pause for one loop iteration, so that a busy socket cannot starve other work."""
        self._budget_used = 0
        if self.transport is not None:
            self._is_paused = True
            self.transport.pause_reading()
            self._owner.loop.call_soon(self._resume)

    def _resume(self) -> None:
        self._is_paused = False
        if self.transport is None or self.transport.is_closing():
            return
        self.data_received(b"")
        if not self._is_paused and self.transport is not None:
            self.transport.resume_reading()

    @property
    def is_outbound(self) -> bool:
        """Whether this node dialled."""
        return self._dialled is not None

    @property
    def _peer(self) -> str:
        return self.hello.name if self.hello else self._dialled or "unidentified"

    def _decrypt(self, session: TlsSession, data: bytes) -> bytes:
        was_secure = session.names is not None
        received, response = session.receive(data)
        if response and self.transport is not None:
            self.transport.write(response)
        if session.names is None or was_secure:
            return received
        rejection = self._owner.check_names(session.names, self._dialled)
        if rejection is not None:
            raise Untrusted(rejection.reason)
        if self._dialled is not None:
            self.write((encode_hello(self._owner.hello_to(self._dialled)),))
        return received

    def _count_unidentified(self, size: int) -> None:
        self._unidentified_bytes += size
        if self._unidentified_bytes > UNIDENTIFIED_BYTES_MAX:
            raise Malformed("too much data before the hello")

    def _read_frames(self) -> None:
        buffer = self._buffer
        offset, length = 0, len(buffer)
        view = memoryview(buffer)
        while length - offset >= FRAME_HEADER_BYTES and self.transport is not None:
            (size,) = SIZE.unpack_from(buffer, offset)
            if size > (FRAME_BYTES_MAX if self.is_up else HANDSHAKE_BYTES_MAX):
                raise Malformed(f"frame is too large: {size} bytes")
            end = offset + FRAME_HEADER_BYTES + size
            if end > length:
                break
            frame = view[offset + FRAME_HEADER_BYTES : end]
            offset = end
            self._budget_used += FRAME_COST_BYTES + size
            if self.is_up:
                self._owner.deliver(self, decode_message(frame))
            else:
                self._on_hello(decode_hello(frame))
            if self._budget_used > READ_BUDGET_BYTES:
                self._pause()
                break
        self._buffer = buffer[offset:]

    def _on_hello(self, received: Hello | Rejection) -> None:
        if isinstance(received, Rejection):
            self._reject(self._dialled or "unidentified", received)
            return
        names = None if self._session is None else self._session.names
        rejection = self._owner.check(received, self._dialled, names)
        if rejection is not None:
            self._reject(self._dialled or received.name, rejection)
            return
        if self._owner.is_redundant(self, received.name):
            self.abort()
            return
        self.hello = received
        if self._dialled is None:
            self.write((encode_hello(self._owner.hello_to(received.name)),))
        self.is_up = True
        if self._deadline is not None:
            self._deadline.cancel()
        self._owner.link_up(self, received)

    def _reject(self, peer: str, rejection: Rejection) -> None:
        self._owner.on_rejected(peer, rejection)
        if self._dialled is None:
            self.write((encode_rejection(rejection),))
        self.close()

    def write(self, frames: tuple[bytes, ...] | list[bytes]) -> None:
        """Send the frames in one write. Abort the link if its write buffer overflows."""
        if self.transport is None or self.transport.is_closing():
            return
        if len(frames) == 1:
            data = SIZE.pack(len(frames[0])) + frames[0]
        else:
            parts: list[bytes] = []
            for frame in frames:
                parts.append(SIZE.pack(len(frame)))
                parts.append(frame)
            data = b"".join(parts)
        self.written_at_s = self._owner.loop.time()
        self.transport.write(data if self._session is None else self._session.encrypt(data))
        if self.transport.get_write_buffer_size() > self._owner.policy.buffered_bytes_max:
            self._owner.warn("link_overflow", self.hello.name if self.hello else "", "")
            self.abort()

    def buffered_bytes(self) -> int:
        """Return the size of the write buffer."""
        return 0 if self.transport is None else self.transport.get_write_buffer_size()

    def close(self) -> None:
        """Stop delivering messages and close after flushing the write buffer."""
        transport, self.transport = self.transport, None
        if transport is not None:
            transport.close()
            self._on_closed()

    def close_when(self, done: asyncio.Future[None]) -> None:
        """Stop delivering messages, but keep the socket open until `done` ends.

        A peer that writes to a closed socket gets a reset, and then misses the last messages.
        """
        transport, self.transport = self.transport, None
        if transport is not None:
            transport.pause_reading()
            done.add_done_callback(lambda _: transport.close())
            self._on_closed()

    def abort(self) -> None:
        """Close immediately and discard the write buffer."""
        transport, self.transport = self.transport, None
        if transport is not None:
            transport.abort()
            self._on_closed()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - asyncio's signature
        """Handle a connection that the peer closed."""
        if self.transport is not None:
            self.transport = None
            self._on_closed()

    def _on_closed(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
        was_up, self.is_up = self.is_up, False
        self._owner.link_down(self, was_up=was_up)
        if not self.closed.done():
            self.closed.set_result(None)
