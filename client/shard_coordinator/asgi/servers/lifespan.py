"""Adds startup and shutdown steps to an application, whether or not it supports the lifespan."""

import logging
from collections.abc import Awaitable, Callable
from typing import Final

from shard_coordinator.asgi.base.messages import App, Message, Receive, Scope, Send

_log: Final = logging.getLogger("shard_coordinator.asgi")

Step = Callable[[], Awaitable[object]]


class Lifespan:
    """Runs `start` after the application's startup, and `stop` before its shutdown.

    Shards can therefore use what the application opens, such as a database pool. `close` runs last,
    before the server learns that the lifespan has ended.
    """

    def __init__(
        self, receive: Receive, send: Send, *, start: Step, stop: Step, close: Step
    ) -> None:
        self._server_receive: Final = receive
        self._server_send: Final = send
        self._start: Final = start
        self._stop: Final = stop
        self._close: Final = close
        self._received = self._sent = ""

    async def run(self, app: App, scope: Scope) -> None:
        """Run the application's lifespan, and then any steps of the protocol that it left out."""
        try:
            try:
                await app(scope, self._receive, self._send)
            except Exception:
                if self._sent:
                    raise
                _log.debug("application_has_no_lifespan", exc_info=True)  # Django raises
            if not self._received:
                await self._receive()
            if not self._sent:
                await self._send({"type": "lifespan.startup.complete"})
            if self._sent == "lifespan.startup.complete":
                if self._received != "lifespan.shutdown":
                    await self._receive()
                await self._send({"type": "lifespan.shutdown.complete"})
        finally:
            # `_send` has closed before any later message. Hypercorn cancels this task right after
            # such a message, and its worker fails if the task is still waiting for something.
            if self._sent in {"", "lifespan.startup.complete"}:
                await self._close()

    async def _receive(self) -> Message:
        message = await self._server_receive()
        self._received = message["type"]
        if self._received == "lifespan.shutdown":
            await self._stop()
        return message

    async def _send(self, message: Message) -> None:
        if self._sent == "lifespan.startup.failed":
            return
        if message["type"] == "lifespan.startup.complete":
            try:
                await self._start()
            except Exception as error:
                text = f"ShardMiddleware cannot start: {error}"
                await self._send({"type": "lifespan.startup.failed", "message": text})
                raise
        else:
            await self._close()
        self._sent = message["type"]
        await self._server_send(message)
