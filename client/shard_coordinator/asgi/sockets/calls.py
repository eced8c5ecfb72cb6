"""Lets a stop end the calls of a WebSocket's `receive` or `send` that are waiting."""

import asyncio
import contextlib
import types
from collections.abc import Awaitable, Coroutine, Generator
from typing import Any, Final


class SocketCalls:
    """The calls of `receive` or `send` in progress, to which a stop can add a timeout."""

    def __init__(self) -> None:
        self._timeouts: Final[set[asyncio.Timeout]] = set()
        self._timeout_s: float | None = None

    def __len__(self) -> int:
        return len(self._timeouts)

    async def run[T](self, call: Awaitable[T]) -> T:
        """Await the call. Raises `CallTimeoutError` at the timeout."""
        timeout = asyncio.timeout(self._timeout_s)
        try:
            async with timeout:
                self._timeouts.add(timeout)
                return await call
        except TimeoutError:
            if timeout.expired():
                raise CallTimeoutError("the WebSocket's shard is moving") from None
            raise
        finally:
            self._timeouts.discard(timeout)

    async def run_eagerly(self, call: Coroutine[Any, Any, None]) -> None:
        """Like `run`, but much cheaper if the call does not wait, as most sends do not."""
        try:
            awaited = call.send(None)
        except StopIteration:
            return
        await self.run(_resume(call, awaited))

    def limit(self, timeout_s: float | None) -> None:
        """Set the timeout of the current and all later calls. None removes it."""
        self._timeout_s = timeout_s
        ends_at = None if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
        for timeout in self._timeouts:
            if not timeout.expired():
                timeout.reschedule(ends_at)


class CallTimeoutError(ConnectionResetError):
    """Frameworks treat it like any closed connection."""


@types.coroutine
def _resume(call: Coroutine[Any, Any, None], awaited: object) -> Generator[Any]:
    """Await the rest of a coroutine that has yielded `awaited`."""
    with contextlib.suppress(StopIteration):
        while True:
            try:
                yield awaited
            except BaseException as error:  # noqa: BLE001 - the coroutine gets it
                awaited = call.throw(error)
            else:
                awaited = call.send(None)
