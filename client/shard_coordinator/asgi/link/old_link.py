"""The link of 0.2.0 and 0.3.0, which sends each batch as a WebSocket message.

It is used only with workers of those releases. Delete it when upgrades from them end.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any, Final, cast

import aiohttp
from aiohttp import web

from shard_coordinator._support.forks import close_in_children
from shard_coordinator._support.secret_values import HiddenFrames, Secret
from shard_coordinator.asgi.link.addresses import WorkerAddress
from shard_coordinator.asgi.link.channels import Link, OnOpen

_PATH: Final = "/v1/link"
# aiohttp waits half of this for a pong, so only a pause longer than the default lease ends a link.
_PING_INTERVAL_S: Final = 20.0
_CLOSE_TIMEOUT_S: Final = 0.5


class WebSocketLink(Link):
    """A link over an aiohttp WebSocket."""

    def __init__(
        self,
        socket: aiohttp.ClientWebSocketResponse | web.WebSocketResponse,
        on_open: OnOpen | None = None,
    ) -> None:
        self._socket: Final = socket
        self._batches: Final = asyncio.Queue[bytes]()  # bounded by the windows of the channels
        super().__init__(self._batches.put_nowait, on_open)

    def can_change(self, frame: object) -> bool:  # noqa: ARG002 - overrides
        """Return False, because older workers do not know a `RESPONSE`."""
        return False

    async def run(self) -> None:
        """Exchange batches until the connection ends."""
        writer = asyncio.create_task(self._write_batches())
        try:
            while (batch := await self._socket.receive()).type is aiohttp.WSMsgType.BINARY:
                if not self.receive(batch.data):
                    return
        finally:
            writer.cancel()
            self.end()

    async def _write_batches(self) -> None:
        with contextlib.suppress(OSError, aiohttp.ClientError):  # `run` notices the failure too
            while True:
                await self._socket.send_bytes(await self._batches.get())


class OldLinkServer:
    """Serves the connections to the private port that do not ask for the current protocol."""

    def __init__(
        self,
        check_caller: Callable[[str, str], Awaitable[tuple[str, str]]],
        on_open: OnOpen,
        keep: Callable[[Link, Awaitable[None]], Awaitable[None]],
    ) -> None:
        """`check_caller` takes a name and a proof. `keep` lists a link until it has ended."""
        self._check_caller: Final = check_caller
        self._on_open: Final = on_open
        self._keep: Final = keep
        app = web.Application()
        app.router.add_get(_PATH, self._accept)
        self.runner: Final = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)

    def take_over(self, transport: asyncio.Transport) -> None:
        """Serve a connection whose TLS handshake has just ended."""
        protocol = cast("web.Server", self.runner.server)()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)

    async def _accept(self, request: web.Request) -> web.StreamResponse:
        name = request.headers.get("X-Worker", "")
        proof = Secret(request.headers.get("X-Worker-Proof", ""))
        _, refusal = await self._check_caller(name, proof)
        if refusal:
            response = web.Response(status=403, text=refusal)
            response.force_close()
            return response
        # The public server has already limited the size of a client's messages.
        socket = web.WebSocketResponse(heartbeat=_PING_INTERVAL_S, max_msg_size=0, compress=False)
        await socket.prepare(request)
        link = WebSocketLink(socket, self._on_open)
        _close_in_children(link, socket.get_extra_info("socket"))
        await self._keep(link, link.run())
        return socket


async def run_old_link(
    address: str, name: str, proof: str, on_connected: Callable[[Link], object]
) -> None:
    """Connect to an older worker, and exchange batches until the connection ends."""
    target = WorkerAddress.parse(address)
    async with aiohttp.ClientSession() as session:
        try:
            with HiddenFrames():
                socket = await session.ws_connect(
                    f"wss://{target.endpoint}{_PATH}",
                    ssl=aiohttp.Fingerprint(target.fingerprint),
                    headers={"X-Worker": name, "X-Worker-Proof": proof},
                    heartbeat=_PING_INTERVAL_S,
                    max_msg_size=0,
                )
        except aiohttp.ClientError as error:
            raise ConnectionError(f"{type(error).__name__}: {error}") from error
        link = WebSocketLink(socket)
        _close_in_children(link, socket.get_extra_info("socket"))
        on_connected(link)
        try:
            await link.run()
        finally:
            async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                await socket.close()


def _close_in_children(link: Link, socket: Any) -> None:
    if socket is not None and socket.fileno() >= 0:
        close_in_children(link, [socket.fileno()])
