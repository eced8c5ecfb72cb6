"""Runs the application on this worker's shards, and ends their requests before a handoff."""

import asyncio
import contextlib
import inspect
import logging
import math
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from typing import Any, Final

from shard_coordinator._support.callbacks import run_callback
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.messages import (
    SERVICE_RESTART,
    App,
    Message,
    Progress,
    Receive,
    Scope,
    Send,
    respond,
)
from shard_coordinator.load import Busy, LoadRecorder
from shard_coordinator.shard import Shard

_log: Final = logging.getLogger("client.asgi")

StateGenerator = Callable[[Shard], AsyncIterator[Any] | Iterator[Any]]
_Measure = Callable[[Any], Awaitable[None]]

FINISH_TIMEOUT_S: Final = 20.0
POLL_GRACE_S: Final = 3.0  # for a GET without a response, which may be a long poll
STREAM_GRACE_S: Final = 5.0  # for a response of unknown length, which may be endless
_CLOSE_GRACE_S: Final = 1.0  # for a handler to notice a closed WebSocket or a cancellation
_REQUESTS_SHARE: Final = 0.8  # of the time limit for leaving; the rest is for the state generators
_SAVE_S: Final = 0.5  # the end of the lease is kept for the state generator
_POLL_S: Final = 0.01
_SLICE_S: Final = 0.02  # how long new requests may occupy one iteration of the event loop
_THREAD_SHARE_MIN: Final = 0.1  # of the process's CPU


class LocalShards:
    """The shards that run in this worker, with their state."""

    def __init__(
        self,
        state: StateGenerator | None,
        finish_timeout_s: float | None,
        leave_timeout_s: float,
        recorder: LoadRecorder,
    ) -> None:
        self.recorder: Final = recorder
        self._open_state: Final = _as_context_manager(state)
        self._finish_timeout_s: Final = _given_or(finish_timeout_s, FINISH_TIMEOUT_S)
        self._poll_timeout_s: Final = _given_or(finish_timeout_s, POLL_GRACE_S)
        self._exit_timeout_s: Final = leave_timeout_s * _REQUESTS_SHARE
        self.exit_began_at = math.inf
        """Starts the time limits of all shards' requests, so that those of queued stops overlap."""
        self._states: Final[dict[Shard, tuple[object, _Measure]]] = {}
        self._uses_threads = False
        self._cpu_s = (0.0, 0.0)
        self._slice_ends_at = -math.inf
        self._is_slice_due = False

    async def run(self, shard: Shard) -> AsyncGenerator[None, None]:
        """The executor's shard generator."""
        async with self._open_state(shard) as state:
            self._states[shard] = state, self.recorder.measurer(shard)
            try:
                yield
                await self._finish_requests(shard)
            finally:
                del self._states[shard]

    def observe_threads(self) -> None:
        """Note whether handlers have been running in threads. Call this periodically.

        A thread's CPU cannot be traced to its request, so it is split by response time. That would
        misjudge an async application, whose requests mostly wait.
        """
        now = time.process_time(), time.thread_time()
        total_s, loop_s = now[0] - self._cpu_s[0], now[1] - self._cpu_s[1]
        if total_s > 0.05:  # enough work to tell
            self._cpu_s, self._uses_threads = now, total_s - loop_s > total_s * _THREAD_SHARE_MIN

    async def admit(self, shard: Shard) -> bool:
        """Wait until a request for a running shard may begin. Return whether the shard still runs.

        A backlog of CPU-bound requests would otherwise run in one iteration of the event loop, and
        delay the heartbeats until the lease is lost.
        """
        if time.monotonic() < self._slice_ends_at:
            return True
        while time.monotonic() >= self._slice_ends_at:
            if not self._is_slice_due:
                self._is_slice_due = True
                asyncio.get_running_loop().call_soon(self._begin_slice)
            await asyncio.sleep(0)
        return shard.may_act() and not shard.activity.is_closed

    def _begin_slice(self) -> None:
        self._slice_ends_at, self._is_slice_due = time.monotonic() + _SLICE_S, False

    async def serve(
        self, shard: Shard, app: App, scope: Scope, receive: Receive, send: Send
    ) -> None:
        """Run the application. The caller must not suspend after `admit`."""
        if (entry := self._states.get(shard)) is None:  # the state generator failed, and was logged
            await respond(scope, send, 503, "The shard has failed.")
            return
        state, measure = entry
        # A copy, because some servers give all requests of a connection the same dict.
        scope["state"] = {**(scope.get("state") or {}), "shard": shard, "shard_state": state}
        exchange = _Exchange(scope, send, self.recorder.busy(shard) if self._uses_threads else None)
        shard.activity.begin(exchange)
        try:
            await measure(app(scope, receive, exchange.send))
        except asyncio.CancelledError:
            if not exchange.is_cancelled or exchange.task.uncancel():
                raise
        except Exception:
            if exchange.closing is None:
                raise
            _log.debug("closed_websocket_failed shard=%r", shard.key, exc_info=True)
        finally:
            shard.activity.end(exchange)
            if exchange.busy is not None:
                exchange.end_busy()
        # The shard is already free to move, however slowly the client reads.
        if exchange.closing is not None:
            await exchange.closing
        elif exchange.is_cancelled:
            await exchange.end_response()

    async def _finish_requests(self, shard: Shard) -> None:
        """Wait for the shard's requests, and end those that take too long."""
        began_at, overdue_at = lease_now_s(), math.inf
        while requests := shard.activity.requests():
            now = lease_now_s()
            if (
                now - began_at >= self._finish_timeout_s
                or now - self.exit_began_at >= self._exit_timeout_s
                or shard.lease_left_s <= _SAVE_S
            ):
                overdue_at = min(overdue_at, now)
            exchanges = [request for request in requests if isinstance(request, _Exchange)]
            if now - overdue_at >= _CLOSE_GRACE_S:
                # Waiting longer would lose the changes of all the requests that have ended.
                _log.error("shard_stops_while_in_use shard=%r uses=%d", shard.key, len(requests))
                for exchange in exchanges:
                    exchange.is_abandoned = True
                return
            for exchange in exchanges:
                waited_s = now - max(exchange.began_at, min(began_at, self.exit_began_at))
                is_poll_due = exchange.may_be_poll and waited_s >= self._poll_timeout_s
                exchange.wind_down(now, waited_s, is_overdue=is_poll_due or now >= overdue_at)
            await asyncio.sleep(_POLL_S)


def _given_or(given: float | None, default: float) -> float:
    return default if given is None else given


class _Exchange(Progress):
    """One request in progress, and how far its response has come."""

    closing: asyncio.Task[None] | None = None
    is_cancelled = False
    is_abandoned = False  # the shard stopped without it, so what it changes now is not saved
    _closed_at = math.inf

    def __init__(self, scope: Scope, send: Send, busy: Busy | None) -> None:
        self.began_at = lease_now_s()
        self._scope = scope
        self.task: Any = asyncio.current_task()
        self.busy = busy
        self._send = send
        if busy is not None:
            busy.__enter__()

    @property
    def may_be_poll(self) -> bool:
        return self.first is None and self._scope.get("method", "GET") == "GET"

    async def send(self, message: Message) -> None:
        if self.is_abandoned:
            raise ConnectionResetError("the shard stopped during the request")
        if self.first is None:
            self.first = message
            if self.busy is not None:
                self.end_busy()
        elif self.closing is not None:
            raise ConnectionResetError("the WebSocket was closed because its shard is moving")
        await self._send(message)
        self.last = message

    def end_busy(self) -> None:
        busy, self.busy = self.busy, None
        if busy is not None:
            busy.__exit__(None, None, None)

    def wind_down(self, now: float, waited_s: float, *, is_overdue: bool) -> None:
        """Take the step that is due after the shard has been stopping for `waited_s`."""
        if self.is_open_websocket:
            self.closing = self.closing or asyncio.create_task(self._close_websocket())
            self._closed_at = min(self._closed_at, now)
            is_overdue |= now - self._closed_at >= _CLOSE_GRACE_S
        elif self.is_streaming and not self.header(b"content-length"):
            is_overdue |= self.is_open_event_stream or waited_s >= STREAM_GRACE_S
        if is_overdue and not self.is_cancelled:
            self.is_cancelled = True
            self.task.cancel()

    async def end_response(self) -> None:
        """End a cancelled handler's response. The server breaks off any other partial body."""
        if self.is_open_event_stream:
            await self._send({"type": "http.response.body", "body": b""})
            return
        _log.warning("request_interrupted_by_shard_stop path=%r", self._scope["path"])
        if self.first is None:
            await respond(self._scope, self._send, 504, "The shard stopped during the request.")

    async def _close_websocket(self) -> None:
        with contextlib.suppress(OSError, RuntimeError):  # the client closed it first
            await self._send({"type": "websocket.close", "code": SERVICE_RESTART})


def _as_context_manager(
    state: Any,
) -> Callable[[Shard], contextlib.AbstractAsyncContextManager[Any]]:
    if state is None:
        return lambda _: contextlib.nullcontext()
    if inspect.isasyncgenfunction(state):
        return contextlib.asynccontextmanager(state)
    if not inspect.isgeneratorfunction(state):
        raise TypeError(f"state must be an undecorated generator function, got {state!r}")

    @contextlib.asynccontextmanager
    async def in_threads(shard: Shard) -> AsyncIterator[object]:
        manager = contextlib.contextmanager(state)(shard)
        (value,) = await run_callback(lambda: [manager.__enter__()])  # the value may be awaitable
        yield value
        await run_callback(manager.__exit__, None, None, None)

    return in_threads
