"""A round-robin HTTP load balancer without sticky sessions.

The tests of the examples in docs/web/recipes.md put it in front of several web workers, so
that consecutive requests of one client reach different workers.
"""

import asyncio
import contextlib
import itertools
import re


class LoadBalancer:
    """Sends each HTTP request or WebSocket to the next of the ports, which may change."""

    def __init__(self, port_by_worker):
        self._port_by_worker = port_by_worker
        self._turns = itertools.count()
        self._relays = set()

    @contextlib.asynccontextmanager
    async def listening(self):
        """Yield the balancer's URL."""
        async with await asyncio.start_server(self._accept, "127.0.0.1", 0) as server:
            _host, port = server.sockets[0].getsockname()
            yield f"http://localhost:{port}"  # aiohttp keeps no cookies for an IP address
            for task in self._relays:
                task.cancel()
            await asyncio.gather(*self._relays, return_exceptions=True)

    def _accept(self, reader, writer):
        self._relays.add(asyncio.create_task(self._relay(reader, writer)))

    async def _relay(self, from_client, to_client):
        with contextlib.closing(to_client), contextlib.suppress(OSError, EOFError):
            head = await from_client.readuntil(b"\r\n\r\n")
            # Except for a WebSocket, make the worker close the connection after one request.
            # The client's next request then needs a new connection, which goes to the next worker.
            if b"\nupgrade:" not in head.lower():
                head = re.sub(rb"(?i)\nconnection:.*", b"", head).removesuffix(b"\r\n")
                head += b"Connection: close\r\n\r\n"
            ports = list(self._port_by_worker.values())
            port = ports[next(self._turns) % len(ports)]
            from_worker, to_worker = await asyncio.open_connection("127.0.0.1", port)
            to_worker.write(head)
            await asyncio.gather(
                copy_stream(from_client, to_worker), copy_stream(from_worker, to_client)
            )


async def copy_stream(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
