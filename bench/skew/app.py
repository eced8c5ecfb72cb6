"""The service of the skew benchmark, as factories for uvicorn.

A request names its cost, and the response names the worker. Handlers sleep instead of computing,
so that many workers fit on a small machine.
"""

import asyncio
import contextlib
import os
import sys
import time
from typing import Any, Final

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route, WebSocketRoute
from starlette.types import ASGIApp
from starlette.websockets import WebSocket, WebSocketDisconnect

HELD_LINE: Final = "The worker waits for a line on stdin"


def plain() -> ASGIApp:
    """The application without the middleware."""
    name, slots = os.environ["SHARDCTL_WORKER_NAME"], asyncio.Semaphore(int(os.environ["SLOTS"]))

    async def on_loop(request: Request) -> PlainTextResponse:
        time.sleep(float(request.query_params["cost_s"]))  # noqa: ASYNC251 - as computing does
        return PlainTextResponse(name)

    async def in_pool(request: Request) -> PlainTextResponse:
        async with slots:
            await asyncio.sleep(float(request.query_params["cost_s"]))
        return PlainTextResponse(name)

    async def on_socket(socket: WebSocket) -> None:
        await socket.accept()
        with contextlib.suppress(WebSocketDisconnect):
            while True:
                number, cost_s = (await socket.receive_text()).split()
                time.sleep(float(cost_s))  # noqa: ASYNC251 - as computing does
                await socket.send_text(f"{number} {name}")

    async def ready(_request: Request) -> PlainTextResponse:
        return PlainTextResponse(name)

    if os.environ["IS_HELD"]:  # after the imports, whose CPU would disturb the measurement
        print(HELD_LINE, file=sys.stderr, flush=True)
        sys.stdin.readline()
    handler = in_pool if os.environ["BOTTLENECK"] == "pool" else on_loop
    return Starlette(
        routes=[
            Route("/keys/{key}", handler, methods=["POST"]),
            WebSocketRoute("/keys/{key}", on_socket),
            Route("/ready", ready),
        ]
    )


def sharded(**options: Any) -> ASGIApp:
    """The application behind the middleware, with one shard for each key."""
    from shard_coordinator.asgi import ShardMiddleware

    host = os.environ["SHARDCTL_WORKER_NAME"]
    return ShardMiddleware(
        plain(), namespace="skew", key="/keys/{key}", ready_path="/ready", host=host, **options
    )


def limited() -> ASGIApp:
    """The same, where the middleware knows the size of the pool."""
    return sharded(max_concurrent_requests=int(os.environ["SLOTS"]))
