"""A TCP proxy that adds 1 ms to each round trip: `python -m bench.web.delay PORT TARGET_PORT`.

It delays only the data to the server, because 1 ms is the shortest time of uvloop's timers.
"""

import asyncio
import sys
from typing import Any, Final

import uvloop

DELAY_S: Final = 0.001
HOST: Final = "127.0.0.1"


class _End(asyncio.Protocol):
    """One of the two connections of a client. What it receives goes to `other`."""

    transport: Any
    other: _End

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        if not self.other.transport.is_closing():
            self.other.transport.write(data)

    def connection_lost(self, _error: Exception | None) -> None:
        self.other.transport.close()


class _ClientEnd(_End):
    def __init__(self, target_port: int) -> None:
        self._loop: Final = asyncio.get_running_loop()
        self.other = _End()
        self.other.other = self
        connecting = self._loop.create_connection(lambda: self.other, HOST, target_port)
        self._connected: Final = self._loop.create_task(connecting)

    def data_received(self, data: bytes) -> None:
        forward = super().data_received
        if self._connected.done():
            self._loop.call_later(DELAY_S, forward, data)
        else:
            self._connected.add_done_callback(lambda _: forward(data))


async def serve(port: int, target_port: int) -> None:
    """Serve until the standard input is closed. A line on the standard output says it listens."""
    loop = asyncio.get_running_loop()
    await loop.create_server(lambda: _ClientEnd(target_port), HOST, port)
    print(flush=True)
    await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    uvloop.run(serve(*map(int, sys.argv[1:])))
