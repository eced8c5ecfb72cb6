"""Requests in progress, and how they end when their shard stops or their worker exits."""

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable
from typing import Any, Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.activity import Activity, Use
from shard_coordinator.asgi.counts import RequestCounts
from shard_coordinator.asgi.messages import SERVICE_RESTART, App, Message, Progress, Scope, Send
from shard_coordinator.asgi.responses import respond
from shard_coordinator.asgi.servers.daphne import break_off
from shard_coordinator.executor.work import CLEANUP_S
from shard_coordinator.load import Busy

_log: Final = logging.getLogger("client.asgi")

LONG_POLL: Final = "shard_coordinator.long_poll"  # in the scope of a request that is not work
_POLL_S: Final = 0.05


class ResponseInterrupted(ConnectionAbortedError):  # noqa: N818 - names the event
    """Makes the server break off a response, so that its client cannot take it for complete."""


class Exchange(Progress, Use):
    """One request in progress in the current task, and how far its response has come.

    It is work unless its client would send it again by design: an open WebSocket, an event stream
    that a GET opened, or a request that the application calls a long poll.
    """

    is_ending = False  # it was cancelled or its WebSocket closed, so `finish` must be called
    is_abandoned = False  # the shard stopped without it, so what it changes now is not saved
    _is_cancelled = False
    _is_cut = False  # the application may send nothing more
    _closing: asyncio.Task[None] | None = None
    _closed_at = math.inf

    def __init__(self, scope: Scope, send: Send, busy: Busy | None = None) -> None:
        self._scope = scope
        self._task: Any = asyncio.current_task()
        self.busy = busy
        self._send = send
        if busy is not None:
            busy.__enter__()

    @property
    def is_work(self) -> bool:
        """Whether a move waits for it."""
        is_poll = LONG_POLL in self._scope and not self.is_complete
        return not (is_poll or self.is_open_websocket or self.is_reconnecting_stream(self._scope))

    @property
    def what(self) -> str:
        """The method and the path."""
        request = f"{self._scope.get('method', 'WebSocket')} {self._scope['path']}"
        return f"background task of {request}" if self.is_complete else request

    @property
    def is_refused(self) -> bool:
        """Whether the response is a client error, or declines a WebSocket."""
        first = self.first or {}
        return first.get("type") == "websocket.close" or 400 <= first.get("status", 0) < 500

    async def send(self, message: Message) -> None:
        """Pass a message of the application to the server."""
        if self.is_abandoned:
            raise ConnectionResetError("the shard stopped during the request")
        if self.first is None:
            self.first = message
            if self.busy is not None:
                self.end_busy()
        elif self._is_cut:
            raise ConnectionResetError("the response was ended because its shard is moving")
        await self._send(message)
        self.last = message

    def end_busy(self) -> None:
        """Stop counting the request's time as load."""
        busy, self.busy = self.busy, None
        if busy is not None:
            busy.__exit__(None, None, None)

    def disconnect(self, now: float) -> None:
        """End a request that is not work. A WebSocket's handler first gets time to notice."""
        if self.is_open_websocket and self._closing is None:
            self._closing = asyncio.create_task(self._close_websocket())
            self._closed_at, self.is_ending, self._is_cut = now, True, True
        if self._closing is None or now - self._closed_at >= CLEANUP_S:
            self.interrupt()

    def interrupt(self) -> None:
        """Cancel the handler, once."""
        if not self._is_cancelled:
            self._is_cancelled = self.is_ending = True
            # If a generator catches its cancellation, the framework would end the body cleanly.
            self._is_cut = self.first is not None and not self.is_complete
            self._task.cancel()

    def abandon(self) -> None:
        """Keep a handler that ignores its cancellation from acknowledging unsaved changes."""
        self.is_abandoned = True

    def absorbs(self, error: BaseException) -> bool:
        """Whether the stop caused the handler's exception. Call this only once."""
        is_only_cancellation = self._is_cancelled and not self._task.uncancel()
        return is_only_cancellation if isinstance(error, asyncio.CancelledError) else self._is_cut

    async def finish(self, app: App, counts: RequestCounts) -> None:
        """End the response of a request that was disconnected or interrupted."""
        scope = self._scope
        if self._closing is not None:
            await self._closing
        elif self.is_open_websocket:
            await self._close_websocket()
        elif self.is_reconnecting_stream(scope):
            await self._send({"type": "http.response.body", "body": b""})
        elif self.first is None and LONG_POLL in scope:
            await respond(app, scope, self._send, 503, "The shard is moving.")
        else:
            _log.warning("request_interrupted_by_shard_stop path=%r", scope["path"])
            counts.errors["interrupted"] += 1
            if self.first is None:
                await respond(app, scope, self._send, 504, "The shard stopped during the request.")
            elif not self.is_complete:
                break_off(scope)
                raise ResponseInterrupted(f"the response to {self.what} was not finished in time")

    async def _close_websocket(self) -> None:
        with contextlib.suppress(OSError, RuntimeError):  # the client closed it first
            await self._send({"type": "websocket.close", "code": SERVICE_RESTART})


class OpenRequests:
    """Requests that use no shard of this worker: those that it forwards, or those of sessions."""

    def __init__(self, app: App, counts: RequestCounts) -> None:
        self._counts: Final = counts
        self.activity: Final = Activity(lease_now_s)
        self._app: Final = app

    def __len__(self) -> int:
        return len(self.activity.requests())

    async def track(
        self, scope: Scope, send: Send, handler: Callable[[Send], Awaitable[None]]
    ) -> None:
        """Await `handler` until it returns or an exit ends it."""
        exchange = Exchange(scope, send)
        self.activity.begin(exchange)
        try:
            await handler(exchange.send)
        except (Exception, asyncio.CancelledError) as error:
            if not exchange.absorbs(error):
                raise
        finally:
            self.activity.end(exchange)
        if exchange.is_ending and not exchange.is_complete:
            await exchange.finish(self._app, self._counts)

    def disconnect(self, *, is_forwarding: bool = False) -> None:
        """End the requests that are not work. Call this periodically during an exit."""
        now = lease_now_s()
        for exchange in self._exchanges():
            # The owner runs the background tasks of a forwarded request without this worker.
            if not exchange.is_work or (is_forwarding and exchange.is_complete):
                exchange.disconnect(now)

    async def finish(self, ends_at: float) -> None:
        """Wait for the requests until `ends_at`, and then interrupt them."""
        while len(self) and (now := lease_now_s()) < ends_at + CLEANUP_S:
            self.disconnect()
            if now >= ends_at:
                for exchange in self._exchanges():
                    exchange.interrupt()
            await self.activity.wait_until_unused(_POLL_S)

    def _exchanges(self) -> list[Exchange]:
        return [use for use in self.activity.requests() if isinstance(use, Exchange)]
