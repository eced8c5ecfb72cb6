"""Keeps a waiting request's body, and learns whether its client has left.

uvicorn discards an unread body at a disconnect, and ASGI reports a disconnect only after the body.
So a small body is read in advance and kept for the application. A large one stays unread. Only
`start` reads past the body's end, where an outer middleware that has read the body may repeat it or
report a disconnect. The server's `receive` is never cancelled before the request has ended, because
gunicorn takes that for a disconnect.

The disconnect of a waiting request thus goes unnoticed behind a body over `SMALL_BODY_BYTES`, or
one with an `Expect` header. Such a request still runs.
"""

import asyncio
from collections.abc import Awaitable
from typing import Final

from shard_coordinator._support.outcomes import outcome_of
from shard_coordinator.asgi.base.messages import Message, Receive, Scope
from shard_coordinator.asgi.base.record import record_of
from shard_coordinator.asgi.servers.body_limit import may_exceed_limit, stated_length

SMALL_BODY_BYTES: Final = 64 * 1024


def has_small_body(scope: Scope) -> bool:
    """Whether the request is known to have a body that can be read in advance, or an empty one."""
    if scope.get("method", "GET") == "GET" or scope["type"] != "http":
        return False
    length = stated_length(scope)
    return length is not None and _may_read_ahead(scope, length)


def _may_read_ahead(scope: Scope, length: float | None) -> bool:
    if may_exceed_limit(scope) or b"expect" in dict(scope["headers"]):
        return False
    return (length or 0) <= SMALL_BODY_BYTES


class ClientWatch:
    """Stands between the server's `receive` and its callers. Call `close` after the request."""

    _body: bytearray | None = None  # read, and not yet received
    read_bytes = 0
    _has_more = True
    _awaits_disconnect = False
    _end: Message | Exception | None = None  # a disconnect, or the error of an outer middleware
    _reader: asyncio.Task[None] | None = None
    _changed: asyncio.Event  # with `_reader`

    def __init__(self, scope: Scope, receive: Receive) -> None:
        self._scope = scope
        self._receive: Final = receive

    @property
    def has_left(self) -> bool:
        """Whether the disconnect has been read."""
        return self._end is not None and not isinstance(self._end, Exception)

    async def keep_body(self) -> None:
        """See `Client`."""
        length = stated_length(self._scope)
        # An empty body would only hide the disconnect from `is_disconnected()`.
        if length == 0 or self._reader is not None or not self._has_more:
            return
        if length is not None and _may_read_ahead(self._scope, length):
            await self._read_body()  # a task could begin after the disconnect
        else:
            self._start_reader()

    async def receive_small_body(self) -> Message:
        """Like `receive`, but join the parts. Hypercorn and Granian send the end separately."""
        if self._reader is None:
            await self._read_body()
        return await self.receive()

    def replay(self, first: Message | None) -> Message | None:
        """Return the result of `receive_small_body`, or a later disconnect if that was empty."""
        if self.has_left and first is not None and not first.get("body"):
            return {"type": "http.disconnect"}
        return first

    def start(self) -> None:
        """Read in the background until the disconnect, if the body allows that."""
        if not self._awaits_disconnect:
            self._awaits_disconnect = True
            self._start_reader()

    async def client_left(self) -> bool:
        """See `Client`."""
        self.start()
        if self._reader is not None:
            await asyncio.wait({self._reader})
        return self.has_left

    def _start_reader(self) -> None:
        scope, is_reading = self._scope, self._reader is not None and not self._reader.done()
        if scope["type"] != "http" or is_reading:
            return
        if _may_read_ahead(scope, stated_length(scope)):
            self._changed = changed = asyncio.Event()
            self._reader = asyncio.create_task(self._read_ahead())
            self._reader.add_done_callback(lambda _: changed.set())

    @property
    def _can_read(self) -> bool:
        return self._end is None and self.read_bytes <= SMALL_BODY_BYTES

    async def _read_body(self) -> None:
        """Read the body, or its beginning if it turns out large."""
        while self._has_more and self._can_read:
            await self._read()

    async def _read_ahead(self) -> None:
        await self._read_body()
        if self._awaits_disconnect and self._can_read:
            await self._read()

    async def _read(self) -> None:
        message = await outcome_of(self._receive)
        if isinstance(message, Exception) or message["type"] != "http.request":
            self._end = message
        elif self._has_more:  # otherwise an outer middleware has repeated the body
            self._body = self._body or bytearray()
            self._body += (part := message.get("body", b""))
            self.read_bytes += len(part)
            self._has_more = message.get("more_body", False)
            if on_body_read := record_of(self._scope).on_body_read:
                on_body_read()
        if self._reader is not None:
            self._changed.set()

    def receive(self) -> Awaitable[Message]:
        """Return the client's next message."""
        if self._reader is None and self._body is None and self._end is None:
            return self._receive()
        return self._next_message()

    async def _next_message(self) -> Message:
        while self._body is None and self._reader is not None and not self._reader.done():
            self._changed.clear()
            await self._changed.wait()
        body, self._body = self._body, None
        # As in uvicorn, a disconnect replaces an empty body, so that `is_disconnected()` sees it.
        if body or (body is not None and not self.has_left):
            return {"type": "http.request", "body": bytes(body), "more_body": self._has_more}
        if isinstance(end := self._end, Exception):
            self._end = None
            raise end
        return end or await self._receive()

    def close(self) -> None:
        """Stop reading."""
        del self._scope  # it may refer to this object
        if self._reader is not None:
            self._reader.cancel()
