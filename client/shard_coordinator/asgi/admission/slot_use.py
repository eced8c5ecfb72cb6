"""Ends a request's use of its slot when its response is complete, or its client is slow.

A few slow uploads or downloads would otherwise take all slots. The waits add up, because a slow
client can cause many short ones. The request then goes on without a slot. If it waited for another,
it could hold a connection of the very pool for which the slots' holders wait.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from shard_coordinator.asgi.base.messages import Message, Receive, Send

_CLIENT_S: Final = 1.0


class SlotUse:
    """The `receive` and `send` of a request that holds a slot."""

    def __init__(self, receive: Receive, send: Send, release: Callable[[], None]) -> None:
        self._receive: Final = receive
        self._send: Final = send
        self._release: Final = release
        self._left_s = _CLIENT_S
        self._has_body = True  # after it, `receive` only listens for a disconnect

    async def receive(self) -> Message:
        """Return the client's next message."""
        call = self._receive()
        message = await (self._wait_for_client(call) if self._has_body else call)
        self._has_body = bool(message.get("more_body"))
        return message

    def send(self, message: Message) -> Awaitable[None]:
        """Pass a message to the server."""
        if message["type"] == "http.response.body" and not message.get("more_body"):
            self._release()  # only background tasks are left
            return self._send(message)
        return self._wait_for_client(self._send(message))

    async def _wait_for_client[T](self, call: Awaitable[T]) -> T:
        if self._left_s <= 0.0:
            return await call
        loop = asyncio.get_running_loop()
        began_at, timer = loop.time(), loop.call_later(self._left_s, self._release)
        try:
            return await call
        finally:
            timer.cancel()
            self._left_s -= loop.time() - began_at
            if self._left_s <= 0.0:
                self._release()
