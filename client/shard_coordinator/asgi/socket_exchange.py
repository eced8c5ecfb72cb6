"""One WebSocket during a stop: its further messages are held, and then it is closed.

A handler is *in a message* from the `receive` that returns one until it calls `receive` again.
`MessageHold` decides how long a stop waits for that.

A held message is dropped at the close, and its client resends it because it got no response. The
client of an *upload* gets no responses, and cannot know what to resend. Its messages are therefore
not held, and the handler also gets those that are on their way at the close.
"""

import asyncio
import contextlib
import contextvars
import enum
import logging
from collections.abc import Callable
from typing import Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.counts import RequestCounts
from shard_coordinator.asgi.exchange import Exchange
from shard_coordinator.asgi.messages import SERVICE_RESTART, App, Message, Receive, Scope, Send
from shard_coordinator.asgi.socket_calls import CallTimeoutError, SocketCalls
from shard_coordinator.executor.deadlines import CLEANUP_S, QUICK_MESSAGE_S
from shard_coordinator.executor.shards.message_hold import Socket
from shard_coordinator.load import Busy

_log: Final = logging.getLogger("client.asgi")

# During a stop. A send blocks if its client does not read, and under Granian once the server exits.
_SEND_S: Final = CLEANUP_S / 2
_IN_TRANSIT_S: Final = 0.05  # how long a closed upload waits for one more message
_DISCARD_S: Final = 0.25  # see `_discards`

_handled_socket: Final = contextvars.ContextVar["SocketExchange"]("handled_socket")


class Phase(enum.Enum):
    """How far a stop has come. The first three alternate, and a closed socket stays closed."""

    SERVING = enum.auto()
    FINISHING = enum.auto()  # further messages are held, and the current one is work
    HELD = enum.auto()  # the handler is in no message for which the stop would wait
    CLOSED = enum.auto()  # the client is being told to reconnect
    CLEANING_UP = enum.auto()  # the handler knows that too


_HOLDING: Final = (Phase.FINISHING, Phase.HELD)
_ENDING: Final = (Phase.CLOSED, Phase.CLEANING_UP)


class _Traffic:
    """What a handler has received, and whether it responds."""

    def __init__(self) -> None:
        self.message_at: float | None = None
        self.unanswered = 0  # the messages since the last send
        self._received = 0
        self._last_began_at = self._last_ended_at = 0.0

    def is_upload(self, now: float) -> bool:
        """Whether the socket mostly carries quick messages that get no response."""
        if self._last_ended_at - self._last_began_at >= QUICK_MESSAGE_S:
            return False
        if self.unanswered == 1 and now - self._last_ended_at >= QUICK_MESSAGE_S:
            return False  # such as a token
        return self.unanswered > self._received / 2

    def begin_message(self, now: float) -> None:
        """Record that the handler gets a message."""
        self.message_at = now
        self._received += 1
        self.unanswered += 1

    def end_message(self, now: float) -> None:
        """Record that the handler asks for the next one."""
        if self.message_at is not None:
            self._last_began_at, self._last_ended_at = self.message_at, now
            self.message_at = None


class SocketExchange(Exchange, Socket):
    """A WebSocket whose handler runs in this worker."""

    phase = Phase.SERVING
    _released: asyncio.Event  # while `_HOLDING`
    _on_finished: Callable[[], object]  # while `FINISHING`

    def __init__(
        self, scope: Scope, receive: Receive, send: Send, busy: Busy | None = None
    ) -> None:
        super().__init__(scope, send, busy)
        self._receive: Final = receive
        self._reads: Final = SocketCalls()
        self._writes: Final = SocketCalls()
        self._traffic: Final = _Traffic()
        self._held: Final[list[Message]] = []  # at most one for each task that receives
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
        self.phase = Phase.CLEANING_UP
        return {"type": "websocket.disconnect", "code": SERVICE_RESTART, "reason": ""}

    async def _next_message(self) -> Message | None:
        while self.phase not in _ENDING or self._is_finishing_upload:
            if not self._held:
                message = await self._receive()
                if message["type"] != "websocket.receive":
                    return None if self.phase in _ENDING else message
                self._held.append(message)  # it must outlast a timeout of the caller
            elif self.phase in _HOLDING and not self._traffic.is_upload(lease_now_s()):
                await self._released.wait()
            else:
                self._traffic.begin_message(lease_now_s())
                return self._held.pop(0)
        return None

    @property
    def _is_finishing_upload(self) -> bool:
        now = lease_now_s()
        has_time = now + QUICK_MESSAGE_S < self._closed_at + CLEANUP_S
        return self.phase is Phase.CLOSED and self._traffic.is_upload(now) and has_time

    async def send(self, message: Message) -> None:
        """Pass a message of the application to the server."""
        if self.phase not in _ENDING:
            self._traffic.unanswered = 0
        elif self._discards(message):
            return
        elif _handled_socket.get(None) is self:
            self.phase = Phase.CLEANING_UP  # by the error below
        try:
            await self._writes.run_eagerly(super().send(message))
        except CallTimeoutError:
            self._begin_close(lease_now_s())
            raise
        except (OSError, RuntimeError):
            # The client has left, but its disconnect waits behind a held message. So the socket is
            # still listed in its room, and the error would cut every broadcast.
            is_broadcast = _handled_socket.get(None) is not self
            if not (self.phase in _HOLDING and self._held and is_broadcast):
                raise

    def _discards(self, message: Message) -> bool:
        """Whether a send after the close is dropped, instead of raising an error.

        A clean-up that tells the other members does not expect all of them to be gone, and an error
        would skip its remaining steps. But even dropped notices would block the worker in a large
        room, so the errors begin after a moment.
        """
        sender = _handled_socket.get(None)
        if sender is None or sender.phase is not Phase.CLEANING_UP:
            return False
        if sender is self:
            return bool(message["type"] == "websocket.close")
        return lease_now_s() < self._closed_at + _DISCARD_S

    def hold(self, on_finished: Callable[[], object] | None) -> None:
        """Hold further messages. With a callback, the current one is work until it ends."""
        if self.phase in _ENDING:
            return
        if self.phase is Phase.SERVING:
            self._released = asyncio.Event()
            self._writes.limit(_SEND_S)
        self.phase = Phase.HELD
        if on_finished is not None:
            self.phase, self._on_finished = Phase.FINISHING, on_finished

    def release(self) -> None:
        """Undo `hold`."""
        if self.phase in _HOLDING:
            self.phase = Phase.SERVING
            self._writes.limit(None)
            self._released.set()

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
