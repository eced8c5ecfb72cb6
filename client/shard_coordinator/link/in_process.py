"""Connects a router to an executor of its own process, with no socket.

Values are still encoded, so a handler behaves the same wherever its shard runs.
"""

import asyncio
import contextlib
import contextvars
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from shard_coordinator._support.forks import register_after_fork
from shard_coordinator._support.green_threads import running_loop
from shard_coordinator.link.addresses import WorkerAddress
from shard_coordinator.link.wire import Wire

listeners: Final[dict[str, Listener]] = {}
"""By address."""


def is_simulated(address: str) -> bool:
    """Whether this is the address of a test's executor, which has no socket. Raises ValueError."""
    return not WorkerAddress.parse(address).port


async def connect_in_process(address: str) -> Wire:
    """Return a connection to the executor of this process that has the address."""
    if (listener := listeners.get(address)) is None:
        raise ConnectionRefusedError("the executor has ended")
    return listener.connect()


class Listener:
    """Accepts connections on the event loop, and in the context, in which it was created."""

    def __init__(self, address: str, on_connected: Callable[[Wire], object]) -> None:
        self._address: Final = address
        self._on_connected: Final = on_connected
        self._loop: Final = asyncio.get_running_loop()
        self._context: Final = contextvars.copy_context()
        listeners[address] = self
        register_after_fork(self, Listener.close)

    def close(self) -> None:
        """Accept no more connections."""
        listeners.pop(self._address, None)

    def connect(self) -> Wire:
        """Return the caller's end of a new connection. The caller may have another event loop."""
        near = _End(asyncio.get_running_loop(), contextvars.copy_context())
        far = _End(self._loop, self._context.copy())
        near.other, far.other = far, near
        near.attach(Wire)
        far.call(far.attach, partial(Wire, self._on_connected))
        return near.wire


class _End(asyncio.Transport):
    other: _End
    wire: Wire
    _is_closing = False

    def __init__(self, loop: asyncio.AbstractEventLoop, context: contextvars.Context) -> None:
        super().__init__()
        self._loop: Final = loop
        self._context: Final = context

    def attach(self, create: Callable[[], Wire]) -> None:
        self.wire = create()
        self.wire.connection_made(self)

    def call(self, function: Callable[..., object], *args: object) -> None:
        loop = self._loop
        schedule = loop.call_soon if loop is running_loop() else loop.call_soon_threadsafe
        with contextlib.suppress(RuntimeError):  # the event loop has closed
            schedule(function, *args, context=self._context)

    def write(self, data: Any) -> None:
        self.other.call(self.other.receive, data)

    def receive(self, data: bytes) -> None:
        if not self._is_closing:
            self.wire.data_received(data)

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self.call(self.wire.connection_lost, None)
            self.other.call(self.other.close)

    abort = close
