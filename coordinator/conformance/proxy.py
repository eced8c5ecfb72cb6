"""The proxy between one executor process and the private node. Scenarios make it fail."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

import aiohttp
from aiohttp import web
from yarl import URL

from coordinator.conformance.messages import Delivery, Kind, Request, Response, classify
from coordinator.conformance.node import Namespace
from coordinator.conformance.traffic import Traffic

Handler = Callable[[Request], Awaitable[Response]]

_ENDPOINTS: Final = 2
_PASSED_HEADERS: Final = (
    "Content-Type",
    "Retry-After",
    "X-Cluster-Id",
    "X-Leader-Contact-Seconds",
    "X-Lease-Seconds",
)
"""Those with the node's own URL are left out, so that no executor goes around the proxy."""


class Proxy:
    """Listens on two loopback ports, which look like two nodes."""

    def __init__(self, namespace: Namespace) -> None:
        self.traffic = Traffic()
        self._namespace = namespace
        self._handlers: dict[Kind, Handler] = dict.fromkeys(Kind, self.forward)
        self._polls: set[asyncio.Future[Response]] = set()
        self._ports: list[int] = []
        server = web.Server(self._serve, handler_cancellation=True, access_log=None)
        self._runner = web.ServerRunner(server, shutdown_timeout=0.01)

    async def open(self) -> list[str]:
        """Start listening, and return the URLs."""
        await self._runner.setup()
        for _ in range(_ENDPOINTS):
            await web.TCPSite(self._runner, "127.0.0.1", 0).start()
        self._ports = [port for _, port in self._runner.addresses]
        return [f"http://127.0.0.1:{port}" for port in self._ports]

    async def close(self) -> None:
        """Close the ports and all connections."""
        await self._runner.cleanup()

    def handle(self, *kinds: Kind, by: Handler) -> None:
        """Replace the handler of these kinds of request, or of all. It takes over open polls."""
        self._handlers.update(dict.fromkeys(kinds or Kind, by))
        if not kinds or Kind.POLL in kinds:
            for poll in self._polls:
                poll.cancel()

    async def forward(self, request: Request) -> Response:
        """Return the node's response. Without the executor's headers, it is full and in JSON."""
        url = URL(self._namespace.node_url + request.target, encoded=True)
        headers = {"Content-Type": request.content_type} if request.content_type else {}
        try:
            async with self._namespace.http.request(
                request.method, url, data=request.body or None, headers=headers
            ) as response:
                body = await response.read()
        except aiohttp.ClientError:
            return Response(502)
        passed = {
            name: response.headers[name] for name in _PASSED_HEADERS if name in response.headers
        }
        return Response(response.status, body, passed, is_from_node=True)

    async def _serve(self, incoming: web.BaseRequest) -> web.StreamResponse:
        received_at, transport = time.monotonic(), incoming.transport
        if transport is None:
            raise asyncio.CancelledError
        kind, executor = classify(incoming.method, incoming.path)
        request = Request(
            kind=kind,
            executor=executor,
            method=incoming.method,
            target=incoming.rel_url.raw_path_qs,
            content_type=incoming.headers.get("Content-Type", ""),
            endpoint=self._ports.index(transport.get_extra_info("sockname")[1]),
            body=await incoming.read(),
            received_at=received_at,
        )
        self.traffic.add_request(request)
        response = await (
            self._poll(request) if kind is Kind.POLL else self._handlers[kind](request)
        )
        self.traffic.add_response(request, response, time.monotonic())
        if response.delivery is Delivery.CLOSED_CONNECTION:
            transport.abort()
        elif response.delivery is Delivery.HEADERS:
            stream = web.StreamResponse(status=response.status, headers=response.headers)
            stream.content_length = len(response.body)
            await stream.prepare(incoming)
            await stream.write(response.body[:1])
            await asyncio.Future()
        return web.Response(status=response.status, body=response.body, headers=response.headers)

    async def _poll(self, request: Request) -> Response:
        while True:
            poll = asyncio.ensure_future(self._handlers[Kind.POLL](request))
            self._polls.add(poll)
            try:
                await asyncio.wait([poll])
            finally:
                self._polls.discard(poll)
                poll.cancel()
            if not poll.cancelled():
                return poll.result()
