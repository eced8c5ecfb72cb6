"""Loopback addresses that behave like a server that crashes, or like a lost machine."""

import contextlib
import socket

from aiohttp import web
from aiohttp.test_utils import RawTestServer


@contextlib.asynccontextmanager
async def dying_server(requests=None):
    """Yield the URL of a server that reads one request, records its method, and is then gone."""

    async def die(request):
        await request.read()
        if requests is not None:
            requests.append(request.method)
        for site in server.runner.sites:
            await site.stop()
        request.transport.abort()
        return web.Response()

    async with RawTestServer(die) as server:
        yield f"http://{server.host}:{server.port}"


@contextlib.contextmanager
def silent_address():
    """Yield an address that ignores connections: a listener whose queue is full."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener:
        host, port = listener.getsockname()
        with socket.create_connection((host, port)):
            yield f"{host}:{port}"
