"""HTTP servers with scripted responses, for errors that a healthy node does not produce.

Tests of the kit and of `shardctl` point a client at such a server in place of a node, and then
check how the client reacts and what it sent.
"""

import asyncio
import inspect
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import AsyncMock, patch

from aiohttp import web

from shard_coordinator.network.discovery import Discovery
from tests.clock import idle_time

# A handler returns a response, and may be async.
Handler = Callable[[web.Request], Any]


def ok(body: Any, **headers: str) -> Handler:
    """Return a handler that responds with 200 and this JSON body. `X_Leader=` sets `X-Leader`."""
    header_values = {name.replace("_", "-"): value for name, value in headers.items()}
    return lambda _: web.Response(
        text=json.dumps(body), content_type="application/json", headers=header_values
    )


def problem(
    status: int,
    reason: str,
    *,
    retry_after: str | None = None,
    request_id: str = "r-1",
    **extra: Any,
) -> Handler:
    """Return a handler that responds with an error in the API's problem format."""
    body = {"reason": reason, "status": status, "detail": f"because {reason}", **extra}
    headers = {"X-Request-Id": request_id} | ({"Retry-After": retry_after} if retry_after else {})
    return lambda _: web.Response(
        status=status,
        text=json.dumps(body),
        content_type="application/problem+json",
        headers=headers,
    )


async def never_respond(_request: web.Request) -> None:
    """A handler that keeps the request open, like a frozen node or a long poll without changes."""
    await asyncio.Event().wait()


@dataclass
class ScriptedServer:
    """Uses one handler per request, in order, and then repeats the last. Records the requests."""

    handlers: list[Handler]
    url: str = ""
    requests: list[web.Request] = field(default_factory=list)
    bodies: list[bytes] = field(default_factory=list)

    async def handle(self, request: web.Request) -> web.StreamResponse:
        self.bodies.append(await request.read())
        self.requests.append(request)
        index = min(len(self.requests), len(self.handlers)) - 1
        result = self.handlers[index](request)
        return await result if inspect.isawaitable(result) else result

    def received_headers(self, name: str) -> list[str | None]:
        """Return this header's value in each request so far."""
        return [request.headers.get(name) for request in self.requests]


@asynccontextmanager
async def scripted_server(*handlers: Handler) -> AsyncIterator[ScriptedServer]:
    """Run a `ScriptedServer` on a free loopback port, and the test on `idle_time`."""
    server = ScriptedServer(list(handlers))
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", server.handle)
    runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=0.1)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    server.url = "http://{}:{}".format(*runner.addresses[0][:2])
    # A client's probe of its endpoints would use up the first handler.
    with idle_time(), patch.object(Discovery, "_find_endpoint", AsyncMock()):
        yield server
    await runner.cleanup()


def snapshot(revision, epoch, cluster="c1", moving_to=None, **headers):
    """Return a handler that responds with a whole table, in which e1 owns "a" at `epoch`."""
    body = {
        "moving": {"a": moving_to} if moving_to else {},
        "kind": "snapshot",
        "cursor": f"{cluster}:{revision}",
        "executors": {"e1": {"address": f"at-{epoch}"}, "e2": {"address": "e2:80"}},
        "owners": {"a": ["e1", epoch]},
    }
    return ok(body, **headers)
