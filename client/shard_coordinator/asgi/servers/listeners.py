"""Finds the sockets on which the server accepts connections.

A server that recycles a worker sends no signal, and ends the lifespan only after all responses have
ended. But its first step is to close these sockets.
"""

import contextlib
import os
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from shard_coordinator.asgi.base.messages import Scope

# With this flag, wrapping a descriptor does not apply the default timeout to it.
_TYPE: Final = socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0)


@dataclass(frozen=True, slots=True)
class Listener:
    """A listening socket that belongs to the server."""

    descriptor: int
    inode: int

    @property
    def is_closed(self) -> bool:
        """Whether the server has closed it."""
        try:
            return os.fstat(self.descriptor).st_ino != self.inode
        except OSError:
            return True


def find_listeners(scope: Scope) -> list[Listener]:
    """Return the sockets of this process that accepted a request in progress. Needs Linux."""
    sockets = list(_sockets())
    port = str((scope.get("server") or ("", ""))[1])
    if port.isdigit():
        return [
            listener
            for listener, address in sockets
            if listener and isinstance(address, tuple) and address[1] == int(port)
        ]
    # Not all servers state a Unix socket's path, but its connections have the same one.
    paths = {address for listener, address in sockets if not listener}
    return [
        listener
        for listener, address in sockets
        if listener and not isinstance(address, tuple) and address in paths
    ]


def _sockets() -> Iterator[tuple[Listener | None, Any]]:
    """Yield each socket's local address, with a `Listener` if it is one."""
    for found in open_sockets():
        with contextlib.suppress(OSError):  # already closed
            is_listening = found.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
            inode, address = os.fstat(found.fileno()).st_ino, found.getsockname()
            yield Listener(found.fileno(), inode) if is_listening else None, address


def open_sockets() -> Iterator[socket.socket]:
    """Yield the sockets of this process, each usable until the next is requested. Needs Linux."""
    try:
        descriptors = [int(name) for name in os.listdir("/proc/self/fd")]  # noqa: PTH208
    except OSError:
        return
    for descriptor in descriptors:
        try:
            found = socket.socket(type=_TYPE, fileno=descriptor)
        except OSError:  # not a socket, or already closed
            continue
        try:
            yield found
        finally:
            found.detach()
