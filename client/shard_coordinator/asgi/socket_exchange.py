"""One WebSocket during a stop: its further messages are held, and then it is closed.

A handler is *in a message* from the `receive` that returns one until it calls `receive` again.
`MessageHold` decides how long a stop waits for that, and `SocketTraffic` exempts uploads.
"""

import asyncio
import contextlib
import contextvars
import enum
import logging
from collections.abc import Callable
from typing import Any, Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.counts import RequestCounts
from shard_coordinator.asgi.exchange import Exchange
from shard_coordinator.asgi.messages import SERVICE_RESTART, App, Message, Receive, Scope, Send
from shard_coordinator.asgi.socket_calls import CallTimeoutError, SocketCalls
from shard_coordinator.asgi.socket_clean_ups import CleanUps
from shard_coordinator.asgi.socket_traffic import SocketTraffic
from shard_coordinator.executor.deadlines import CLEANUP_S, QUICK_MESSAGE_S
from shard_coordinator.executor.shards.message_hold import Socket
from shard_coordinator.load import Busy

_log: Final = logging.getLogger("client.asgi")

# During a stop. A send blocks if its client does not read, and under Granian once the server exits.
_SEND_S: Final = CLEANUP_S / 2
_IN_TRANSIT_S: Final = 0.05  # how long a closed upload waits for one more message

_handled_socket: Final = contextvars.ContextVar["SocketExchange"]("handled_socket")


class Phase(enum.Enum):
    """How far a stop has come. The first three alternate, and a closed socket stays closed."""

    SERVING = enum.auto()
    FINISHING = enum.auto()  # further messages are held, and the current one is work
    HELD = enum.auto()  # the handler is in no message for which the stop would wait
    CLOSED = enum.auto()  # the client is being told to reconnect
    QUEUED = enum.auto()  # the handler waits for its turn to get the disconnect
    CLEANING_UP = enum.auto()  # the handler knows of the close


_HOLDING: Final = (Phase.FINISHING, Phase.HELD)
_ENDING: Final = (Phase.CLOSED, Phase.QUEUED, Phase.CLEANING_UP)


class SocketExchange(Exchange, Socket):
    """A WebSocket whose handler runs in this worker."""

    phase = Phase.SERVING
    _released: asyncio.Future[None]  # while `_HOLDING`
    _on_finished: Callable[[], object]  # while `FINISHING`
    _notices_sent = 0
    _read_ahead: asyncio.Future[Message] | None = None

    def __init__(
        self,
        scope: Scope,
        receive: Receive,
        send: Send,
        clean_ups: CleanUps,
        busy: Busy | None = None,
    ) -> None:
        super().__init__(scope, send, busy)
        self._receive: Final = receive
        self._clean_ups: Final = clean_ups
        self._reads: Final = SocketCalls()
        self._writes: Final = SocketCalls()
        self._traffic: Final = SocketTraffic()
        self._held: Final[list[Message]] = []  # they outlast a timeout around `receive`
        _handled_socket.set(self)

    @property
    def message_at(self) -> float | None:
        """When the handler got the message that it is in."""
        return self._traffic.message_at if self.is_open_websocket else None

    @property
    def is_work(self) -> bool:
        """Whether a move waits for it."""
        return self.phase is Phase.FINISHING or super().is_work

    @property
    def loses_work_if_interrupted(self) -> bool:
        """Whether it is work, or in a message that is out of time."""
        return self.message_at is not None or self.is_work

    @property
    def is_queued(self) -> bool:
        """Whether the handler waits for its turn to get the disconnect."""
        return self.phase is Phase.QUEUED

    @property
    def has_missed_close(self) -> bool:
        """Whether a stop has closed it, and the handler is not about to notice that."""
        if self.phase is not Phase.CLOSED or self._reads:
            return False
        return self.message_at is None or lease_now_s() >= self.message_at + QUICK_MESSAGE_S

    async def receive(self) -> Message:
        """Return the client's next message, or a disconnect once a stop has closed the socket."""
        if not self._is_cancelled:  # or else the message was cut
            self._traffic.end_message(lease_now_s())
        if self.phase is Phase.FINISHING:
            self.phase = Phase.HELD
            self._on_finished()
        with contextlib.suppress(CallTimeoutError):
            if (message := await self._reads.run(self._next_message())) is not None:
                return message
        if self.phase is not Phase.CLEANING_UP:
            self.phase = Phase.QUEUED
            try:
                await self._clean_ups.wait_for_turn()
            finally:
                self.phase = Phase.CLEANING_UP
        return {"type": "websocket.disconnect", "code": SERVICE_RESTART, "reason": ""}

    async def _next_message(self) -> Message | None:
        while self.phase not in _ENDING or self._is_finishing_upload:
            if not self._held:
                self._held.append(await self._read())
            elif self._held[0]["type"] != "websocket.receive":
                is_restart = (
                    self._held[0].get("code") == SERVICE_RESTART and self._clean_ups.is_exiting()
                )
                return None if is_restart or self.phase in _ENDING else self._held.pop(0)
            elif self.phase in _HOLDING and not self._is_upload:
                await self._wait_while_held()
            else:
                self._traffic.begin_message(lease_now_s())
                return self._held.pop(0)
        return None

    async def _read(self) -> Message:
        while (read_ahead := self._read_ahead) is not None:
            if read_ahead.done():
                self._read_ahead = None
                return read_ahead.result()
            await asyncio.wait({read_ahead})
        return await self._receive()

    async def _wait_while_held(self) -> None:
        """Wait for the release, or for a further message that could show an upload."""
        if not self._traffic.may_be_upload or self._held[-1]["type"] != "websocket.receive":
            await asyncio.wait({self._released})
        elif self._read_ahead is None:
            # In a task, because a release that cancelled the server's call could lose its message.
            read_ahead = self._read_ahead = asyncio.ensure_future(self._receive())
            self._task.add_done_callback(lambda _: read_ahead.cancel())
        elif self._read_ahead.done():
            self._held.append(await self._read())
        else:
            events: set[asyncio.Future[Any]] = {self._released, self._read_ahead}
            await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)

    @property
    def _is_upload(self) -> bool:
        return self._traffic.is_upload(lease_now_s(), len(self._held))

    @property
    def _is_finishing_upload(self) -> bool:
        has_time = lease_now_s() + QUICK_MESSAGE_S < self._closed_at + CLEANUP_S
        return self.phase is Phase.CLOSED and self._is_upload and has_time

    async def send(self, message: Message) -> None:
        """Pass a message of the application to the server."""
        sender, is_closed = _handled_socket.get(None), self.phase in _ENDING
        is_stopping = is_closed or self._clean_ups.is_exiting()
        if is_stopping and sender is not None and sender.drops(message, to=self):
            return
        if not is_closed:
            self._traffic.record_send(lease_now_s())
        elif sender is self:
            self.phase = Phase.CLEANING_UP  # by the error below
        try:
            await self._writes.run_eagerly(super().send(message))
        except CallTimeoutError:
            self._begin_close(lease_now_s())
            raise
        except (OSError, RuntimeError):
            # The client has left, but its disconnect waits behind a held message. So the socket is
            # still listed in its room, and the error would cut every broadcast.
            if not (self.phase in _HOLDING and self._held and sender is not self):
                raise

    def drops(self, message: Message, *, to: "SocketExchange") -> bool:
        """Whether this handler sends the message in its clean-up. Cancels one that sends many."""
        if self._task.done() or not (self.phase is Phase.CLEANING_UP or self._is_cancelled):
            return False
        if to is self:  # its writer task must not take a message for delivered
            return bool(message["type"] == "websocket.close")
        self._notices_sent += 1
        if not self._clean_ups.admit_notice(self._notices_sent):
            raise asyncio.CancelledError
        return True

    def absorbs(self, error: BaseException) -> bool:
        """Whether the stop caused the handler's exception. Call this only once."""
        if super().absorbs(error):
            return True
        is_from_drops = self._notices_sent > 0 and not self._task.cancelling()
        return is_from_drops and isinstance(error, asyncio.CancelledError)

    def hold(self, on_finished: Callable[[], object] | None) -> None:
        """Hold further messages. With a callback, the current one is work until it ends."""
        if self.phase in _ENDING:
            return
        if self.phase is Phase.SERVING:
            self._released = asyncio.get_running_loop().create_future()
            self._writes.limit(_SEND_S)
        self.phase = Phase.HELD
        if on_finished is not None:
            self.phase, self._on_finished = Phase.FINISHING, on_finished

    def release(self) -> None:
        """Undo `hold`."""
        if self.phase in _HOLDING:
            self.phase = Phase.SERVING
            self._writes.limit(None)
            self._released.set_result(None)

    def disconnect(self, now: float) -> None:
        """Close the socket, and cancel a handler that has had time to notice."""
        if self.is_queued:
            self._closed_at = now
        super().disconnect(now)

    def _begin_close(self, closed_at: float) -> None:
        super()._begin_close(closed_at)
        if self._closing is not None and self.phase not in _ENDING:
            self.phase = Phase.CLOSED
            self._reads.limit(_IN_TRANSIT_S if self._is_finishing_upload else 0)
            self._writes.limit(_SEND_S)

    async def finish(self, app: App, counts: RequestCounts) -> None:
        """Close the socket, and report a handler that did not finish its message."""
        if self.message_at is not None:
            if self._is_cancelled:
                counts.errors["interrupted"] += 1
            if counts.socket_log_throttle.allows(lease_now_s()):
                _log.warning(
                    "request_interrupted_by_shard_stop path=%r hint=%s",
                    self._scope["path"],
                    "a WebSocket's handler was too slow for its message, or it only sends and"
                    " should keep a task receiving; others are not logged for a minute",
                )
        await super().finish(app, counts)
