"""Requests in progress, and how they end when their shard stops or their worker exits.

Other workers find `ResponseInterrupted` by this module's path, so it must not move.
"""

import asyncio
import contextlib
import enum
import logging
import math
from typing import Any, Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.base.counts import RequestCounts
from shard_coordinator.asgi.base.messages import (
    SERVICE_RESTART,
    App,
    Message,
    Progress,
    Scope,
    Send,
)
from shard_coordinator.asgi.base.record import record_of
from shard_coordinator.asgi.base.responses import respond
from shard_coordinator.asgi.servers.aborts import abort_response
from shard_coordinator.executor.deadlines import CLEANUP_S
from shard_coordinator.ownership.activity import ClosedByStop, Use
from shard_coordinator.ownership.load import Busy

_log: Final = logging.getLogger("shard_coordinator.asgi")


_ENDLESS_HINT: Final = (
    "an exit ends a GET after 8 s, so that it can save before it is killed; if this was a download"
    " or a slow page, set `leave_timeout_s`, or declare the real polls with `long_polls`"
)
_SERVER_ERROR: Final = 500
_METHODS: Final = frozenset(
    ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "WebSocket"]
)
_LATE_HINT: Final = "raise `finish_timeout_s` for drains, or `leave_timeout_s` for exits"


class ResponseInterrupted(ConnectionAbortedError):  # noqa: N818 - names the event
    """Makes the server break off a response, so that its client cannot take it for complete."""


class _State(enum.Enum):
    """How far a stop has come in ending a request. It only changes to a later state."""

    RUNNING = enum.auto()
    CLOSING = enum.auto()  # the WebSocket was closed, and its handler has a moment to notice
    CANCELLED = enum.auto()  # the handler was cancelled before or after its response
    CUT = enum.auto()  # the handler was cancelled during its response, or after `CLOSING`


_MAY_NOT_SEND: Final = (_State.CLOSING, _State.CUT)


def method_of(scope: Scope) -> str:
    """Return the method for the metrics. Clients choose it, so only the usual ones are named."""
    method: str = scope.get("method", "WebSocket")
    return method if method in _METHODS else "HTTP"


class Exchange(Progress, Use):
    """One request in progress in the current task, and how far its response has come.

    It is work unless its client would send it again by design: an open WebSocket, an event stream
    that a GET opened, or a request that the application calls a long poll. A poll becomes work
    when it begins a response of a known length.

    A stop calls `disconnect` for a request that is not work, and `interrupt` for work that is out
    of time. Both end `_State.RUNNING`, after which `finish` must follow the handler. If the handler
    still does not return, the stop calls `abandon`.
    """

    _state = _State.RUNNING
    _is_abandoned = False  # the shard stopped without it, so what it changes now is not saved
    _is_presumed_endless = False  # see `stop_waiting_if_endless`
    _closing: asyncio.Task[None] | None = None
    _closed_at = math.inf
    _responded_at: float | None = None
    _has_client_left = False  # the server has refused a message
    _has_parts = False  # its body was sent in several messages

    def __init__(self, scope: Scope, send: Send, busy: Busy | None = None) -> None:
        self._scope = scope
        self._task: Any = asyncio.current_task()
        self.busy = busy
        self._send = send
        self._began_at = lease_now_s()
        if busy is not None:
            busy.__enter__()

    @property
    def is_work(self) -> bool:
        """Whether a move waits for it."""
        if self.is_open_websocket or self.is_reconnecting_stream(self._scope):
            return False
        if self.is_complete:  # its background tasks are running
            return True
        if record_of(self._scope).is_declared_poll:
            return bool(self.header(b"content-length"))
        return not self._is_presumed_endless

    @property
    def is_request(self) -> bool:
        """False once only its background tasks run."""
        return not self.is_complete

    @property
    def serves_caller(self) -> bool:
        """Also as a WebSocket, and while its background tasks run."""
        return True

    @property
    def is_repeatable(self) -> bool:
        """Whether it is a WebSocket, an event stream or a poll."""
        is_socket = self._scope["type"] == "websocket"
        return is_socket or record_of(self._scope).is_declared_poll or not self.is_work

    @property
    def is_ending(self) -> bool:
        """Whether a stop has ended it, so that `finish` must be called."""
        return self._state is not _State.RUNNING

    @property
    def what(self) -> str:
        """The method and the path."""
        request = f"{self._scope.get('method', 'WebSocket')} {self._scope['path']}"
        return f"background task of {request}" if self.is_complete else request

    @property
    def is_unanswered(self) -> bool:  # type: ignore[override]
        """False once its response has begun."""
        return self.first is None

    def latency_s(self, age_s: float) -> float | None:  # noqa: ARG002
        """Return the time until its response began, which a slow client does not prolong."""
        if self._scope["type"] != "http" or record_of(self._scope).is_declared_poll:
            return None
        is_unfinished = self.last is not None and self.last is self.first
        if (self._has_parts or is_unfinished) and not self.header(b"content-length"):
            return None
        return (self._responded_at or lease_now_s()) - self._began_at

    def failure(self, error: BaseException | None) -> str:
        """A request fails by a status of 500 or more, or by an error before its response's end."""
        status = 0 if self.first is None else self.first.get("status", 0)
        if status >= _SERVER_ERROR:
            return super().failure(error) or f"the response had the status {status}"
        if error is None or self.is_complete or (self.is_repeatable and self.is_ending):
            return ""
        return "" if self._has_client_left else super().failure(error)

    @property
    def is_refused(self) -> bool:
        """Whether the response is a client error, or declines a WebSocket."""
        first = self.first or {}
        return first.get("type") == "websocket.close" or 400 <= first.get("status", 0) < 500

    @property
    def is_not_found(self) -> bool:
        """Whether the response says that there is no such resource, or declines a WebSocket."""
        first = self.first or {}
        return first.get("type") == "websocket.close" or first.get("status") in (404, 405, 410)

    async def send(self, message: Message) -> None:
        """Pass a message of the application to the server."""
        if self._is_abandoned:
            raise ConnectionResetError("the shard stopped during the request")
        if self.first is None:
            self.first, self._responded_at = message, lease_now_s()
            if self.busy is not None:
                self.end_busy()
        elif self._state in _MAY_NOT_SEND:
            raise ClosedByStop("the response was ended because its shard is moving")
        elif message.get("more_body"):
            self._has_parts = True
        try:
            await self._send(message)
        except OSError:
            self._has_client_left = True
            raise
        self.last = message

    def end_busy(self) -> None:
        """Stop counting the request's time as load."""
        busy, self.busy = self.busy, None
        if busy is not None:
            busy.__exit__(None, None, None)

    def stop_waiting_if_endless(self) -> None:
        """Stop counting a GET as work if it may be a long poll or an endless stream."""
        if self._scope.get("method") == "GET" and not self.header(b"content-length"):
            self._is_presumed_endless = True

    def disconnect(self, now: float) -> None:
        """End a request that is not work. A WebSocket's handler first gets time to notice."""
        self._begin_close(now)
        if self._state is not _State.CLOSING or now - self._closed_at >= CLEANUP_S:
            self.interrupt()

    def _begin_close(self, closed_at: float) -> None:
        if self._state is _State.RUNNING and self.is_open_websocket:
            self._state = _State.CLOSING
            self._closing = asyncio.create_task(self._close_websocket())
            self._closed_at = closed_at

    def interrupt(self) -> None:
        """Cancel the handler, once."""
        if self._is_cancelled:
            return
        # If a generator catches its cancellation, the framework would end the body cleanly.
        is_responding = self.first is not None and not self.is_complete
        self._state = _State.CUT if is_responding else _State.CANCELLED
        self._task.cancel()

    @property
    def _is_cancelled(self) -> bool:
        return self._state in (_State.CANCELLED, _State.CUT)

    def abandon(self) -> None:
        """Keep a handler that ignores its cancellation from acknowledging unsaved changes."""
        self._is_abandoned = True

    def absorbs(self, error: BaseException) -> bool:
        """Whether the stop caused the handler's exception. Call this only once."""
        is_only_cancellation = self._is_cancelled and self._task.uncancel() == 0
        if isinstance(error, asyncio.CancelledError):
            return is_only_cancellation
        return self._state in _MAY_NOT_SEND

    async def finish(self, app: App, counts: RequestCounts) -> None:
        """End the response of a request that was disconnected or interrupted."""
        scope = self._scope
        if self._closing is not None:
            await self._closing
        elif self.is_open_websocket:
            await self._close_websocket()
        elif self.is_reconnecting_stream(scope):
            await self._send({"type": "http.response.body", "body": b""})
        elif self.first is None and record_of(scope).is_declared_poll:
            await respond(app, scope, self._send, 503, "The shard is moving.")
        else:
            hint = _ENDLESS_HINT if self._is_presumed_endless else _LATE_HINT
            _log.warning("request_interrupted_by_shard_stop path=%r hint=%s", scope["path"], hint)
            counts.errors["interrupted"] += 1
            if self.first is None:
                await respond(app, scope, self._send, 504, "The shard stopped during the request.")
            elif not self.is_complete:
                abort_response(scope)
                raise ResponseInterrupted(f"the response to {self.what} was not finished in time")

    async def _close_websocket(self) -> None:
        with contextlib.suppress(OSError, RuntimeError):  # the client closed it first
            await self._send({"type": "websocket.close", "code": SERVICE_RESTART})
