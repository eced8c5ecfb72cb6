"""Keeps a WebSocket's messages between the server and the handler, so that a stop can hold them."""

import asyncio
from typing import Any, Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.base.messages import Message, Receive
from shard_coordinator.asgi.sockets.backlog import Backlog

_AT_ONCE_S: Final = 0.001  # a `receive` of a queued message returns within this time
_AFTER_CLOSE_S: Final = 1.0  # for a server to return what a closed socket has left
# The inbox must have room for all that a client sends without waiting for a response.
_AHEAD_MAX: Final = 1024
_AHEAD_SIZE_MAX: Final = 1024 * 1024  # in bytes or characters
_AHEAD_MIN: Final = 32  # of any size


class SocketInbox:
    """The messages that were read and not delivered. They outlast a timeout around `receive`."""

    def __init__(self, receive: Receive, handler: asyncio.Task[Any]) -> None:
        self.messages: Final[list[Message]] = []
        self.backlog: Final = Backlog()
        self._size = 0  # of the messages
        self._receive: Final = receive
        self._handler: Final = handler
        self._reader: asyncio.Task[None] | None = None  # while it reads ahead
        self._error: Exception | None = None  # of the reader, for the handler after the messages
        self._changed: asyncio.Future[None] | None = None  # at its next message, or at its end

    @property
    def is_complete(self) -> bool:
        """Whether the client has left after these messages, or the server has failed."""
        has_disconnect = bool(self.messages) and self.messages[-1]["type"] != "websocket.receive"
        return has_disconnect or self._error is not None

    @property
    def _is_full(self) -> bool:
        return len(self.messages) >= (_AHEAD_MAX if self._size < _AHEAD_SIZE_MAX else _AHEAD_MIN)

    @property
    def has_room(self) -> bool:
        """Whether `read_ahead` can add a message."""
        return not (self._is_full or self.is_complete)

    @property
    def has_message(self) -> bool:
        """Whether the next one is from the client, and not its disconnect."""
        return bool(self.messages) and self.messages[0]["type"] == "websocket.receive"

    def end_search(self) -> None:
        """Make all of the client's messages so far part of the backlog."""
        unread = sum(message["type"] == "websocket.receive" for message in self.messages)
        self.backlog.end_search(
            lease_now_s(), unread, is_full=self._is_full, is_complete=self.is_complete
        )

    def take(self) -> Message:
        """Remove and return the next message."""
        message = self.messages.pop(0)
        self._size -= _size_of(message)
        return message

    async def read_after_close(self) -> None:
        """Find out whether a client that has left has sent a further message."""
        if not self.messages and self.has_room:
            is_over = asyncio.get_running_loop().create_future()
            try:
                await self.read_ahead(is_over, _AFTER_CLOSE_S)
            finally:
                is_over.set_result(None)

    async def read(self) -> None:
        """Wait for the server's next message. Call this again if there is still none."""
        self.backlog.begin_wait(lease_now_s())
        if self._error is not None:
            raise self._error
        if self._reader is None:
            await self._read_one()
        else:
            await asyncio.wait({self._next_change()})

    async def read_ahead(
        self, released: asyncio.Future[None], timeout_s: float | None = None
    ) -> None:
        """Wait for one more message, unless `released` is done or the time is over first."""
        changed = self._next_change()
        if self._reader is None:
            # In a task, because a release that cancelled the server's call could lose its message.
            # Not from the loop's factory, because an eager task could end before it is assigned.
            self._reader = asyncio.Task(self._read_until(released))
            self._handler.add_done_callback(self._cancel_reader)
        events = {released, changed}
        await asyncio.wait(events, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)

    async def _read_one(self) -> None:
        began_at = lease_now_s()
        message = await self._receive()
        self.messages.append(message)
        self._size += _size_of(message)
        if message["type"] == "websocket.receive":
            now = lease_now_s()
            was_queued = now < began_at + _AT_ONCE_S
            self.backlog.record_arrival(
                now, len(self.messages), now - began_at, was_queued=was_queued
            )

    async def _read_until(self, released: asyncio.Future[None]) -> None:
        try:
            while self.has_room and not released.done():
                await self._read_one()
                self._notify()
        except Exception as error:  # noqa: BLE001 - the handler gets it
            self._error = error
        finally:
            self._reader = None
            self._handler.remove_done_callback(self._cancel_reader)
            self._notify()

    def _cancel_reader(self, _handler: object) -> None:
        if self._reader is not None:
            self._reader.cancel()

    def _next_change(self) -> asyncio.Future[None]:
        if self._changed is None:
            self._changed = asyncio.get_running_loop().create_future()
        return self._changed

    def _notify(self) -> None:
        changed, self._changed = self._changed, None
        if changed is not None:
            changed.set_result(None)


def _size_of(message: Message) -> int:
    return len(message.get("text") or message.get("bytes") or "")
