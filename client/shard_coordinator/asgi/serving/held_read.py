"""Keeps the response to a read until a save has ended, while the application goes on.

The application may hold a connection of the pool that the save needs, and usually returns it only
after `send`. A wait inside `send` would let a few reads block that save, and with it themselves. So
`send` only keeps the messages, and a task passes them on. A large or endless response cannot be
kept, so its `send` waits after all. Middleware outside ours may also hold such a connection, until
it gets the response.

The wait therefore has a time limit. But the read may have taken an item, which a 503 would lose. So
the limit applies only if the save may be waiting for the read: it may share a pool with it, and it
has neither succeeded nor failed for that long. While saves keep failing, a read waits as long as
its client does.
"""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

from shard_coordinator.asgi.admission.client_watch import ClientWatch
from shard_coordinator.asgi.base.messages import Message, Receive, Scope, Send
from shard_coordinator.asgi.servers.aborts import reports_false_disconnects
from shard_coordinator.asgi.serving.save_waits import release_slot, wait_with_client
from shard_coordinator.stored import calls
from shard_coordinator.stored.cache import Cache
from shard_coordinator.stored.deadlines import Waiter
from shard_coordinator.stored.entries import Entry
from shard_coordinator.stored.request_keys import RequestKeys

_KEPT_BYTES_MAX: Final = 1 << 20
# These are not kept, because the application may close or delete the file after `send`.
_FILE_MESSAGES: Final = ("http.response.pathsend", "http.response.zerocopysend")
_KEPT_LIMIT: Final = 30  # times `timeout_s`, which is longer than a database client's timeouts


class HeldRead:
    """Takes the messages of a response after its start. Call `close` after the request."""

    def __init__(
        self,
        scope: Scope,
        keys: RequestKeys,
        start: Message,
        length: float,
        *,
        send: Send,
        fail: Callable[[Exception], Awaitable[None]],
    ) -> None:
        """`fail` is called in place of `send` if the wait ends without a save."""
        self.is_complete = False
        """Whether the application has sent all of the response."""
        self.has_timed_out = False
        self.error: Exception | None = None
        """Why the response was not passed on."""
        self._scope: Final = scope
        self._keys: Final = keys
        self._send: Final = send
        self._fail: Final = fail
        self._messages: Final = deque([start])
        self._bytes_left = length
        self._may_be_kept: Final = length <= _KEPT_BYTES_MAX
        self._loop: Final = asyncio.get_running_loop()
        self._outcome: Final[Waiter] = self._loop.create_future()
        self._pending: Final[list[asyncio.TimerHandle | asyncio.Task[None]]] = []
        self._uses: list[calls.CacheUse] = []
        self._sender: asyncio.Task[None] | None = None
        if length == math.inf:  # the first part of a stream may come much later
            self._begin()

    async def send(self, message: Message) -> None:
        """Keep a message, or pass it on if the wait is over."""
        if self._sender is not None and self._sender.done():
            if self.error is None:
                await self._send(message)
        else:
            await self._keep(message)
        if self.error is not None and not self.is_complete:
            raise self.error  # so that no stream goes on

    async def _keep(self, message: Message) -> None:
        self._messages.append({**message})
        self._bytes_left -= len(message.get("body", b""))
        # A client that has all the stated bytes does not wait for a last, empty message.
        self.is_complete |= self._bytes_left <= 0 or not message.get("more_body")
        sender = self._sender or self._begin()
        if self.is_complete:
            release_slot(self._scope, self._keys, is_end=True)
        is_file = message["type"] in _FILE_MESSAGES
        if is_file or not (self.is_complete or self._may_be_kept):
            self._limit_wait(is_blocking=True)
            await asyncio.wait({sender})

    def _begin(self) -> asyncio.Task[None]:
        self._uses = self._keys.unconfirmed()
        self._limit_wait(is_blocking=False)
        if (timer := release_slot(self._scope, self._keys, is_end=False)) is not None:
            self._pending.append(timer)
        self._pending.append(asyncio.create_task(self._join_saves()))
        self._sender = asyncio.create_task(self._send_after_wait())
        return self._sender

    def _limit_wait(self, *, is_blocking: bool) -> None:
        for cache, use in self._uses:
            if cache.backend.abilities.may_share_pool:
                limit_s = cache.limits.timeout_s * (1 if is_blocking else _KEPT_LIMIT)
                self._pending.append(asyncio.create_task(self._expire(cache, use.entry, limit_s)))

    async def _expire(self, cache: Cache, entry: Entry, limit_s: float) -> None:
        """End the wait once the key's save, or a retry of it, has had no result for so long."""
        while True:
            last_error = entry.error
            # In an outage, a retry may wait long for its turn among those of other keys.
            is_attempted = entry.is_writing or last_error is None
            await asyncio.sleep(limit_s)
            if not cache.saver.is_awaited(entry):  # the wait is for another key
                return
            if is_attempted and entry.error is last_error:
                self.has_timed_out = True
                self._end_wait(calls.not_confirmed(cache, entry, "saved", limit_s))
                return

    async def _join_saves(self) -> None:
        try:
            await calls.join_saves(self._uses, goes_on=lambda: not self.is_complete)
        except Exception as error:  # noqa: BLE001 - the client gets it
            self._end_wait(error)
        else:
            self._end_wait(None)

    def _end_wait(self, error: Exception | None) -> None:
        if not self._outcome.done():
            self._outcome.set_result(error)

    async def _send_after_wait(self) -> None:
        self.error = await self._outcome
        self._cancel_pending()
        try:
            if self.error is not None:
                await self._fail(self.error)
                return
            self._keys.record_start()
            while self._messages:
                await self._send(self._messages.popleft())
        except Exception as error:  # noqa: BLE001 - the server's, which the request's task raises
            self.error = error

    async def finish(self, receive: Receive) -> None:
        """Wait until the response is passed on or has failed. The application has ended."""
        sender, client = self._sender or self._begin(), ClientWatch(self._scope, receive)
        try:
            watched = None if reports_false_disconnects() else client
            await wait_with_client(self._scope, watched, self._outcome)
            await sender
        finally:
            client.close()

    def close(self) -> None:
        """Give up whatever has not been passed on."""
        self._cancel_pending()
        if self._sender is not None:
            self._sender.cancel()

    def _cancel_pending(self) -> None:
        while self._pending:
            self._pending.pop().cancel()
