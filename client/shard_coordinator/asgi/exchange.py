"""Requests in progress, and how they end when their shard stops or their worker exits."""

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable
from typing import Any, Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.messages import SERVICE_RESTART, Message, Progress, Scope, Send, respond
from shard_coordinator.load import Busy

_log: Final = logging.getLogger("client.asgi")

FINISH_TIMEOUT_S: Final = 20.0
POLL_GRACE_S: Final = 3.0  # for a GET without a response, which may be a long poll
STREAM_GRACE_S: Final = 5.0  # for a response of unknown length, which may be endless
CLOSE_GRACE_S: Final = 1.0  # for a handler to notice a closed WebSocket or a cancellation
_REQUESTS_SHARE: Final = 0.8  # of the time limit for leaving; the rest is for the state generators


class TimeLimits:
    """How long requests may delay a stop."""

    def __init__(self, finish_timeout_s: float | None, leave_timeout_s: float) -> None:
        self.finish_s: Final = FINISH_TIMEOUT_S if finish_timeout_s is None else finish_timeout_s
        self.poll_s: Final = POLL_GRACE_S if finish_timeout_s is None else finish_timeout_s
        self._exit_s: Final = leave_timeout_s * _REQUESTS_SHARE
        self.exit_began_at = math.inf
        """Starts the limits of all shards' requests, so that those of queued stops overlap."""

    def ends_at(self, stop_began_at: float) -> float:
        """Return when a stop cancels all its requests."""
        return min(stop_began_at + self.finish_s, self.exit_began_at + self._exit_s)


class Exchange(Progress):
    """One request in progress in the current task, and how far its response has come."""

    is_ending = False  # it was cancelled or its WebSocket closed, so `finish` must be called
    is_abandoned = False  # the shard stopped without it, so what it changes now is not saved
    _is_cancelled = False
    _closing: asyncio.Task[None] | None = None
    _closed_at = math.inf

    def __init__(self, scope: Scope, send: Send, busy: Busy | None = None) -> None:
        self._began_at = lease_now_s()
        self._scope = scope
        self._task: Any = asyncio.current_task()
        self.busy = busy
        self._send = send
        if busy is not None:
            busy.__enter__()

    async def send(self, message: Message) -> None:
        """Pass a message of the application to the server."""
        if self.is_abandoned:
            raise ConnectionResetError("the shard stopped during the request")
        if self.first is None:
            self.first = message
            if self.busy is not None:
                self.end_busy()
        elif self._closing is not None:
            raise ConnectionResetError("the WebSocket was closed because its shard is moving")
        await self._send(message)
        self.last = message

    def end_busy(self) -> None:
        """Stop counting the request's time as load."""
        busy, self.busy = self.busy, None
        if busy is not None:
            busy.__exit__(None, None, None)

    def wind_down(self, limits: TimeLimits, stop_began_at: float, now: float) -> None:
        """End the request once it is due, if it is of a kind that may never end by itself."""
        waited_s = now - max(self._began_at, min(stop_began_at, limits.exit_began_at))
        if self.is_open_websocket:
            if self._closing is None:
                self._closing = asyncio.create_task(self._close_websocket())
                self._closed_at, self.is_ending = now, True
            is_due = now - self._closed_at >= CLOSE_GRACE_S
        elif self.is_streaming and not self.header(b"content-length"):
            is_due = self.is_open_event_stream or waited_s >= STREAM_GRACE_S
        else:
            is_poll = self.first is None and self._scope.get("method", "GET") == "GET"
            is_due = is_poll and waited_s >= limits.poll_s
        if is_due:
            self.cancel()

    def cancel(self) -> None:
        """Cancel the handler, once."""
        if not self._is_cancelled:
            self._is_cancelled = self.is_ending = True
            self._task.cancel()

    def absorbs(self, error: BaseException) -> bool:
        """Whether `wind_down` or `cancel` caused the handler's exception. Call this only once."""
        if isinstance(error, asyncio.CancelledError):
            return self._is_cancelled and not self._task.uncancel()
        return self._closing is not None

    async def finish(self) -> None:
        """End an interrupted response. The server breaks off a partial body."""
        if self._closing is not None:
            await self._closing
        elif self.is_open_event_stream:
            await self._send({"type": "http.response.body", "body": b""})
        else:
            _log.warning("request_interrupted_by_shard_stop path=%r", self._scope["path"])
            if self.first is None:
                await respond(self._scope, self._send, 504, "The shard stopped during the request.")

    async def _close_websocket(self) -> None:
        with contextlib.suppress(OSError, RuntimeError):  # the client closed it first
            await self._send({"type": "websocket.close", "code": SERVICE_RESTART})


class Relays:
    """The requests that this worker forwards. Its server waits for them before it exits."""

    def __init__(self, limits: TimeLimits) -> None:
        self._limits: Final = limits
        self._open: Final[set[Exchange]] = set()

    async def run(
        self, scope: Scope, send: Send, forward: Callable[[Send], Awaitable[None]]
    ) -> None:
        """Run `forward` until it returns or `wind_down` ends it."""
        exchange = Exchange(scope, send)
        self._open.add(exchange)
        try:
            await forward(exchange.send)
        except (Exception, asyncio.CancelledError) as error:
            if not exchange.absorbs(error):
                raise
        finally:
            self._open.remove(exchange)
        if exchange.is_ending and not exchange.is_complete:
            await exchange.finish()

    def wind_down(self) -> None:
        """End the requests that would delay the exit. Call this periodically while it lasts."""
        now = lease_now_s()
        for exchange in self._open:
            if exchange.is_complete:  # the owner runs its background tasks without this worker
                exchange.cancel()
            else:
                exchange.wind_down(self._limits, now, now)


class SessionRequests(Relays):
    """The requests of the `Sticky` sessions that this worker serves."""

    def __len__(self) -> int:
        return len(self._open)

    def wind_down(self) -> None:
        """End the requests that would delay the exit. Background tasks get their full time."""
        now = lease_now_s()
        for exchange in self._open:
            exchange.wind_down(self._limits, now, now)
            if now >= self._limits.ends_at(self._limits.exit_began_at):
                exchange.cancel()

    async def finished(self) -> None:
        """Wait until the requests have ended, or have ignored their cancellation."""
        ends_at = self._limits.ends_at(lease_now_s()) + CLOSE_GRACE_S
        while self._open and lease_now_s() < ends_at:  # noqa: ASYNC110 - also waits for the time
            await asyncio.sleep(0.01)
