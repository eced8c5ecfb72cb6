"""Listens on an address and accepts connections in batches."""

import asyncio
import contextlib
import errno
import logging
import socket
from collections.abc import Callable
from typing import Any, Final

from coordinator.runtime.addresses import ALL_ADDRESSES, listen_host

log = logging.getLogger("coordinator.api")

BACKLOG: Final = 1024
"""Length of the listen queue: large enough for a fleet that reconnects at once after a leader
failure."""
ACCEPTS_PER_TURN: Final = 16
"""Connections accepted per loop iteration. With one, as in uvloop, new clients of a busy node wait
for seconds. With no limit, existing clients would wait instead."""
PAUSE_S: Final = 0.5
"""How long to stop accepting when file descriptors run out, to avoid a busy loop."""
WAIT_S: Final = 0.005
"""How long to stop accepting while `should_wait`."""

_EXHAUSTED: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})

OnAccept = Callable[[socket.socket, Any], None]
"""Receives each new socket, which it must close, and the peer's address."""


class Acceptor:
    """The listening sockets of one host and port."""

    def __init__(self, on_accept: OnAccept) -> None:
        self._on_accept = on_accept
        self.should_wait: Callable[[], bool] = lambda: False
        """Whether to leave new connections in the listen queue for now."""
        self._sockets: list[socket.socket] = []
        self._resume_timers: set[asyncio.TimerHandle] = set()

    async def open(self, host: str, port: int, received_bytes: int | None = None) -> None:
        """Bind every address of the host, or raise `OSError`.

        `received_bytes` sets `SO_RCVBUF`, which Linux doubles. None keeps the system default.
        """
        loop = asyncio.get_running_loop()
        addresses = await loop.getaddrinfo(
            listen_host(host), port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
        bound: list[socket.socket] = []
        try:
            for family, kind, protocol, _, address in dict.fromkeys(addresses):
                try:
                    listening = socket.socket(family, kind, protocol)
                except OSError as error:
                    if error.errno == errno.EAFNOSUPPORT and host == ALL_ADDRESSES:
                        continue  # a kernel without IPv6
                    raise
                bound.append(listening)
                listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if family == socket.AF_INET6:
                    listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                if received_bytes is not None:
                    listening.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, received_bytes)
                listening.bind(address)
                self.accept_from(listening)
        except OSError as error:
            self.close()
            for listening in bound:
                listening.close()
            raise OSError(
                error.errno, f"cannot listen on {host}:{port}: {error.strerror}"
            ) from None

    def accept_from(self, listening: socket.socket) -> None:
        """Listen on a bound socket until `close`."""
        listening.setblocking(False)
        listening.listen(BACKLOG)
        self._sockets.append(listening)
        asyncio.get_running_loop().add_reader(listening, self._accept, listening)

    def close(self) -> None:
        """Stop listening. Accepted connections stay open."""
        loop = asyncio.get_running_loop()
        for timer in self._resume_timers:
            timer.cancel()
        for listening in self._sockets:
            loop.remove_reader(listening)
            listening.close()
        self._sockets.clear()

    def _accept(self, listening: socket.socket) -> None:
        for _ in range(ACCEPTS_PER_TURN):
            if self.should_wait():
                self._pause(listening, WAIT_S)
                return
            try:
                connection, peer = listening.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:
                if error.errno not in _EXHAUSTED:
                    raise
                log.error("accept_failed error=%s", error.strerror)  # noqa: TRY400 - no bug
                self._pause(listening, PAUSE_S)
                return
            connection.setblocking(False)
            self._on_accept(connection, peer)

    def _pause(self, listening: socket.socket, pause_s: float) -> None:
        loop = asyncio.get_running_loop()
        loop.remove_reader(listening)

        def resume() -> None:
            self._resume_timers.discard(timer)
            loop.add_reader(listening, self._accept, listening)

        timer = loop.call_later(pause_s, resume)
        self._resume_timers.add(timer)


def send_and_close(connection: socket.socket, data: bytes = b"") -> None:
    """Send a short message without blocking and close the socket, ignoring errors."""
    with contextlib.suppress(OSError), connection:
        connection.send(data)
