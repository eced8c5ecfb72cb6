"""Lets a WebSocket's handler finish its message before a planned stop.

A handler is *in a message* from the `receive` that returns one until it calls `receive` again. That
cannot count as work all the time, because a busy room would never be without work. It counts only
once the stop is otherwise ready, and the handler then gets a disconnect in place of its next
message. A handler that receives once and then only sends looks the same as a slow one, so the time
is limited, and counts from the message's arrival.

The handler gets the disconnect just before its socket closes. In the other order, a broadcast would
fail on a socket that is still listed in the room, and cut the message of its sender.
"""

import asyncio
import contextlib
import math
from typing import Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.counts import RequestCounts
from shard_coordinator.asgi.exchange import Exchange
from shard_coordinator.asgi.limits import MESSAGE_S
from shard_coordinator.asgi.messages import SERVICE_RESTART, App, Message, Receive, Scope, Send
from shard_coordinator.asgi.socket_calls import CallTimeoutError, SocketCalls
from shard_coordinator.executor.deadlines import CLEANUP_S, NEVER
from shard_coordinator.load import Busy

_FLUSH_S: Final = 0.005  # for a writer task to send the last response, before the disconnect
_CLOSE_S: Final = 0.05  # from the disconnect to the close, unless the handler returns earlier
# During a stop. A send blocks if its client does not read, and under Granian once the server exits.
_SEND_S: Final = CLEANUP_S / 2


class SocketExchange(Exchange):
    """A WebSocket whose handler runs in this worker."""

    _message_at: float | None = None  # when the handler got the message that it is in
    _finish_by: float | None = None  # set once a stop has asked the handler to finish
    _endless_if_begun_by = -math.inf
    # A client that gets no responses cannot know what to resend. So until this time, or until it
    # sends, a handler that is finishing still gets the messages that have already arrived.
    _backlog_until = -math.inf
    _disconnected_at = NEVER  # when the stop gave the handler its disconnect
    _was_message_cut = False

    def __init__(
        self, scope: Scope, receive: Receive, send: Send, busy: Busy | None = None
    ) -> None:
        super().__init__(scope, send, busy)
        self._receive: Final = receive
        self._reads: Final = SocketCalls()
        self._writes: Final = SocketCalls()

    @property
    def is_finishing_message(self) -> bool:
        """Whether a stop waits for the handler's message."""
        if self._finish_by is None or self._message_at is None:
            return False
        if self._message_at <= self._endless_if_begun_by:
            return False
        return lease_now_s() < min(self._finish_by, self._message_at + MESSAGE_S)

    @property
    def is_work(self) -> bool:
        """Whether a move waits for it."""
        return self.is_finishing_message or super().is_work

    @property
    def loses_work_if_interrupted(self) -> bool:
        """Whether it is work, or in a message that is out of time."""
        return self._message_at is not None or self.is_work

    @property
    def is_ending(self) -> bool:
        """Whether a stop has ended it, so that `finish` must be called."""
        return super().is_ending or self._is_disconnected

    @property
    def _is_disconnected(self) -> bool:
        return self._disconnected_at < NEVER and self.is_open_websocket

    async def receive(self) -> Message:
        """Return the client's next message, or a disconnect if the shard is stopping."""
        if self._finish_by is None:
            self._message_at = None
        if self._finish_by is None or lease_now_s() < self._backlog_until:
            with contextlib.suppress(CallTimeoutError):
                message = await self._reads.run(self._receive())
                if self._disconnected_at == NEVER:
                    is_data = message["type"] == "websocket.receive"
                    self._message_at = lease_now_s() if is_data else None
                    return message
        if self._disconnected_at == NEVER:
            self._disconnect_handler()
            await asyncio.sleep(_FLUSH_S)
        asyncio.get_running_loop().call_later(_CLOSE_S, self._begin_close, self._disconnected_at)
        return {"type": "websocket.disconnect", "code": SERVICE_RESTART, "reason": ""}

    def _disconnect_handler(self) -> None:
        self._disconnected_at = lease_now_s()
        self._message_at, self._backlog_until = None, -math.inf

    async def send(self, message: Message) -> None:
        """Pass a message of the application to the server."""
        self._backlog_until = -math.inf
        if message["type"] == "websocket.close" and self._is_disconnected:
            self._begin_close(self._disconnected_at)  # with the code that asks for a reconnect
            return
        try:
            await self._writes.run_eagerly(super().send(message))
        except CallTimeoutError:
            self._begin_close(lease_now_s())
            raise

    def finish_message(self, until: float) -> float | None:
        """Take no more messages. Return when the current one arrived, if it still has time."""
        if self._finish_by is not None or not self.is_open_websocket:
            return None
        now = lease_now_s()
        self._finish_by = min(until, now + MESSAGE_S)
        self._reads.limit(0)
        self._writes.limit(_SEND_S)
        if self.is_finishing_message:
            self._backlog_until = min(until, now + CLEANUP_S)
            return self._message_at
        if self._reads:
            self._disconnect_handler()
        return None

    def stop_waiting_for_messages(self, begun_by: float) -> None:
        """Let no message up to that time delay a stop."""
        self._endless_if_begun_by = begun_by

    def disconnect(self, now: float) -> None:
        """Close the socket, and cancel a handler that has had time to notice."""
        self.finish_message(until=now)  # an unplanned stop has not called it
        if not self._is_disconnected:
            super().disconnect(now)
        elif now >= self._disconnected_at + CLEANUP_S:
            self.interrupt()

    def interrupt(self) -> None:
        """Cancel the handler, once."""
        self._was_message_cut |= self._message_at is not None and self.is_open_websocket
        super().interrupt()

    def absorbs(self, error: BaseException) -> bool:
        """Whether the stop caused the handler's exception. Call this only once."""
        return super().absorbs(error) or (self._is_disconnected and isinstance(error, Exception))

    async def finish(self, app: App, counts: RequestCounts) -> None:
        """Close the socket, and report a message that was cut."""
        if self._was_message_cut:
            self._report_interruption(counts)
        self._begin_close(self._disconnected_at)
        await super().finish(app, counts)
