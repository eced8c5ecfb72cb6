"""What a follower's `Forwarder` tells its client when the connection to the leader fails.

`no_leader` means that nothing was written, and `outcome_unknown` that something may have been.
"""

import contextlib
from collections.abc import AsyncIterator

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from aiohttp.typedefs import Handler

from coordinator.api.http.forward import Forwarder
from coordinator.api.http.problems import ApiError
from tests.faulty_servers import dying_server


@contextlib.asynccontextmanager
async def serving(handler: Handler) -> AsyncIterator[str]:
    """Serve the handler on loopback, and yield its URL."""
    app = web.Application()
    app.router.add_route("*", "/", handler)
    async with TestServer(app) as server:
        yield f"http://{server.host}:{server.port}"


async def send_through_follower(method: str, leader_url: str) -> str:
    """Send a request that is forwarded to the leader. Return the error reason or the body."""
    forwarder = Forwarder("n1")

    async def forward(request: web.Request) -> web.StreamResponse:
        try:
            # The request is no long poll (`wait_s`), and the follower adds no headers (`prepare`).
            return await forwarder.forward(
                request, leader_url, b"{}", request_id="r", wait_s=0.0, prepare=lambda _: None
            )
        except ApiError as error:
            return web.Response(text=error.reason)

    try:
        async with serving(forward) as url, aiohttp.request(method, url) as response:
            return await response.text()
    finally:
        await forwarder.close()


@pytest.mark.parametrize("method", ["GET", "POST"])
async def test_a_refused_connection_wrote_nothing(method: str, refusing_address: str):
    assert await send_through_follower(method, f"http://{refusing_address}") == "no_leader"


@pytest.mark.parametrize(("method", "reason"), [("GET", "no_leader"), ("POST", "outcome_unknown")])
async def test_a_disconnect_leaves_only_a_writes_outcome_unknown(method: str, reason: str):
    async def disconnect(request: web.Request) -> web.Response:
        request.transport.abort()
        return web.Response()

    async with serving(disconnect) as leader_url:
        assert await send_through_follower(method, leader_url) == reason


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_a_write_whose_leader_dies_is_not_reported_as_unwritten(method: str):
    async with dying_server() as leader_url:
        assert await send_through_follower(method, leader_url) == "outcome_unknown"


async def test_truncated_response_is_not_relayed_as_complete():
    async def send_partial_body(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        response.content_length = 1 << 20
        await response.prepare(request)
        await response.write(b"x" * 1000)
        request.transport.close()
        return response

    async with serving(send_partial_body) as leader_url:
        with pytest.raises(aiohttp.ClientError):
            await send_through_follower("GET", leader_url)
