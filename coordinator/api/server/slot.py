"""Tracks a connection from accept through queueing and the TLS handshake until it closes."""

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import Any, Final, Protocol, cast

from coordinator.api.server.acceptor import send_and_close

TLS_SHUTDOWN_S: Final = 2.0
"""How long to wait for the peer's TLS close. asyncio's default is 30 s."""


class SlotOwner(Protocol):
    """Receives the events of connection slots."""

    def on_handshake_done(self, slot: ConnectionSlot) -> None:
        """Handle the end of a handshake, successful or not."""

    def on_request(self, slot: ConnectionSlot) -> None:
        """Handle a complete request header."""

    def on_idle(self, slot: ConnectionSlot) -> None:
        """Handle a connection whose response has been sent."""

    def on_strike(self, slot: ConnectionSlot) -> None:
        """Handle a rejected request, a failed handshake or a timeout."""

    def on_linger(self, slot: ConnectionSlot) -> None:
        """Handle a connection that stays open only for the client to read the last response."""

    def on_closed(self, slot: ConnectionSlot) -> None:
        """Handle a closed connection."""


class ConnectionProtocol(Protocol):
    """The asyncio protocol that serves a connection."""

    def abort(self) -> None:
        """Close the connection without flushing."""

    @property
    def has_unsent_data(self) -> bool:
        """Whether `abort` would cut a response."""

    def connection_lost(self, exc: BaseException | None) -> None:
        """Clean up after a close or a failed handshake."""


class ConnectionEvents:
    """Receives the events of a connection and ignores them, as is right for a peer's stream."""

    is_in_reserve = False
    """Whether the connection may serve only one request. Known after `on_request`."""

    def on_request(self) -> None:
        """Handle a complete request header."""

    def on_idle(self) -> None:
        """Handle a sent response."""

    def on_strike(self) -> None:
        """Handle a rejection or timeout."""

    def on_linger(self) -> None:
        """Handle the end of the last response."""

    def on_closed(self) -> None:
        """Handle the end of the connection."""


class ConnectionSlot(ConnectionEvents):
    """One accepted connection, which counts against the connection limit until it closes."""

    def __init__(
        self, connection: socket.socket, network: str, timeout_s: float, owner: SlotOwner
    ) -> None:
        """Hold the socket unread until `begin`, or close it after `timeout_s`."""
        self.network: Final = network
        """The client's address, as grouped by `network_of`."""
        self._connection: Final = connection
        self._timeout_s: Final = timeout_s
        self._owner: Final = owner
        self._protocol: ConnectionProtocol | None = None
        self._handshake: asyncio.Task[Any] | None = None
        self._has_tls = False
        self._queue_timer = asyncio.get_running_loop().call_later(timeout_s, self._on_queue_timeout)

    def begin(
        self,
        make_protocol: Callable[[ConnectionSlot], ConnectionProtocol],
        tls: ssl.SSLContext | None,
    ) -> None:
        """Perform the TLS handshake, if any, and start serving."""
        self._queue_timer.cancel()
        self._protocol = protocol = make_protocol(self)
        self._has_tls = tls is not None
        limits: dict[str, Any] = {}
        if tls is not None:
            limits = {
                "ssl_handshake_timeout": self._timeout_s,
                "ssl_shutdown_timeout": TLS_SHUTDOWN_S,
            }
        loop = asyncio.get_running_loop()
        connect = loop.connect_accepted_socket(
            lambda: cast("asyncio.Protocol", protocol), self._connection, ssl=tls, **limits
        )
        self._handshake = loop.create_task(connect)
        self._handshake.add_done_callback(self._finish_handshake)

    @property
    def has_unsent_data(self) -> bool:
        """Whether `abort` would cut a response."""
        return self._protocol is not None and self._protocol.has_unsent_data

    def abort(self) -> None:
        """Close the connection, whatever stage it is in."""
        self._queue_timer.cancel()
        protocol, handshake = self._protocol, self._handshake
        if protocol is None:
            send_and_close(self._connection)
        elif handshake is None:
            protocol.abort()
        elif not (self._has_tls and handshake.cancel()):
            # Without TLS, the task ends at once. If it were cancelled, uvloop would close the
            # transport without marking it as closing, and aiohttp would fail to write to it.
            handshake.add_done_callback(lambda _: protocol.abort())

    def on_request(self) -> None:
        """Report a complete request header."""
        self._owner.on_request(self)

    def on_idle(self) -> None:
        """Report a sent response."""
        self._owner.on_idle(self)

    def on_strike(self) -> None:
        """Report a rejection or timeout."""
        self._owner.on_strike(self)

    def on_linger(self) -> None:
        """Report that the last response was sent."""
        self._owner.on_linger(self)

    def on_closed(self) -> None:
        """Report that the connection is closed."""
        self._protocol = None  # breaks a reference cycle
        self._owner.on_closed(self)

    def _on_queue_timeout(self) -> None:
        self.abort()
        self.on_closed()  # a timeout in the queue is not a strike

    def _finish_handshake(self, handshake: asyncio.Task[Any]) -> None:
        self._handshake = None
        self._owner.on_handshake_done(self)
        error = None if handshake.cancelled() else handshake.exception()
        if error is None and not handshake.cancelled():
            return
        send_and_close(self._connection)
        if error is not None:  # invalid TLS or a timeout
            self.on_strike()
        if self._protocol is not None:
            self._protocol.connection_lost(None)  # breaks its internal reference cycle
