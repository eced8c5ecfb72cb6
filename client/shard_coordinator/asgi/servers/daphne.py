"""Breaks off a response under Daphne, which leaves the connection open after an exception."""

import asyncio
import contextlib
import socket
from typing import Any, Final

from shard_coordinator.asgi.messages import Scope
from shard_coordinator.asgi.servers.listeners import open_sockets
from shard_coordinator.asgi.servers.signals import exits_only_by_signal

_due: Final[set[tuple[Any, ...]]] = set()  # the addresses of both ends of each connection


def break_off(scope: Scope) -> None:
    """Shut down the request's connection if the server will not, so that its client sees an error.

    It needs Linux, and the client's real address. An HTTP/2 connection has other requests too.
    """
    ends = (*(scope.get("server") or ()), *(scope.get("client") or ()))
    if exits_only_by_signal() and scope.get("http_version", "").startswith("1"):
        if not _due:  # one search serves all the responses of a lost worker
            asyncio.get_running_loop().call_soon(_shut_down_due)
        _due.add(ends)


def _shut_down_due() -> None:
    for found in open_sockets():
        with contextlib.suppress(OSError):  # not connected
            if (*found.getsockname()[:2], *found.getpeername()[:2]) in _due:
                found.shutdown(socket.SHUT_RDWR)
    _due.clear()
