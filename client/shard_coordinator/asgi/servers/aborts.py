"""Makes sure that the client of an unfinished response sees an error.

Raising an exception is normally enough, but there are three exceptions. Starlette's
`BaseHTTPMiddleware` ends the body cleanly before it passes the exception on. Daphne leaves the
connection open, and so does Hypercorn with HTTP/2.
"""

import asyncio
import contextlib
import socket
import sys
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

from shard_coordinator.asgi.base.messages import App, Message, Receive, Scope, Send
from shard_coordinator.asgi.servers.listeners import open_sockets
from shard_coordinator.asgi.servers.signals import exits_only_by_signal


@dataclass(slots=True)
class _Response:
    is_aborted: bool = False


_response: Final = ContextVar[_Response]("response")  # that an `AbortGuard` is sending
_due: Final[set[tuple[Any, ...]]] = set()  # the addresses of both ends of each connection


class AbortGuard:
    """An outermost layer, which keeps other layers from completing an aborted response."""

    def __init__(self, app: App) -> None:
        self.app: Final = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one ASGI connection."""
        response = _Response()

        async def send_unless_aborted(message: Message) -> None:
            is_last = message["type"] == "http.response.body" and not message.get("more_body")
            if not (is_last and response.is_aborted):
                await send(message)

        token = _response.set(response)
        try:
            await self.app(scope, receive, send_unless_aborted)
        finally:
            _response.reset(token)


def abort_response(scope: Scope, *, may_end_others: bool = True) -> None:
    """Prepare to raise an exception during the current request's response.

    If the server would leave the client waiting, this shuts down the connection, which needs Linux
    and the client's real address. With HTTP/2, that ends the connection's other requests too.
    """
    response = _response.get(None)
    if response is not None:
        response.is_aborted = True

    is_daphne = exits_only_by_signal()
    if scope.get("http_version") == "2":
        is_hypercorn = "hypercorn.protocol" in sys.modules
        must_shut_down = may_end_others and (is_daphne or is_hypercorn)
    else:
        must_shut_down = is_daphne
    if must_shut_down:
        if not _due:  # one search serves all the responses of a lost worker
            asyncio.get_running_loop().call_soon(_shut_down_due)
        _due.add((*(scope.get("server") or ()), *(scope.get("client") or ())))


def reports_false_disconnects() -> bool:
    """Whether `receive` reports a disconnect once a call of it was cancelled, as Django's is.

    Gunicorn's own ASGI worker does. It cancels a request whose client has really left.
    """
    return "gunicorn.asgi.protocol" in sys.modules


def _shut_down_due() -> None:
    for found in open_sockets():
        with contextlib.suppress(OSError):  # not connected
            if (*found.getsockname()[:2], *found.getpeername()[:2]) in _due:
                found.shutdown(socket.SHUT_RDWR)
    _due.clear()
