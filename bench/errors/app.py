"""The application, as one uvicorn factory for each compared system.

It keeps an object in memory for each key. A response names that object, so that the benchmark can
tell when two copies of a key are in use.
"""

import asyncio
import os
import signal
import time
import uuid
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any, Final

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from bench.errors.fault import Fault, read_fault

NAMESPACE: Final = "counts"
HANDLER_S: Final = 0.05


async def _meet_fault() -> Fault:
    """Return the host's fault, unless that is to hang."""
    fault = read_fault(Path())
    if fault.hangs:
        await asyncio.Event().wait()
    return fault


async def is_healthy() -> bool:
    """The application's own check, which stands for a query such as `SELECT 1`."""
    return not (await _meet_fault()).check_fails


def _new_app(
    copies_of: Callable[[Request], defaultdict[str, uuid.UUID]], is_ready: Callable[[], bool]
) -> Starlette:
    async def count(request: Request) -> Response:
        key, fault = request.path_params["name"], await _meet_fault()
        if key == fault.poison_key:
            os.kill(os.getpid(), signal.SIGKILL)
        if fault.handlers_fail:
            return Response(status_code=500)
        await asyncio.sleep(HANDLER_S)
        copy_id = copies_of(request)[key].hex
        return JSONResponse(
            {"host": os.environ["HOST_NAME"], "copy_id": copy_id, "at": time.monotonic()}
        )

    async def ready(_request: Request) -> Response:
        return Response(status_code=200 if is_ready() and await is_healthy() else 503)

    return Starlette(
        routes=[Route("/count/{name}", count, methods=["POST"]), Route("/ready", ready)]
    )


def hashed() -> Starlette:
    """No middleware: a worker serves every key that the proxy sends it."""
    copies = defaultdict[str, uuid.UUID](uuid.uuid4)
    return _new_app(lambda _: copies, is_ready=lambda: True)


def sharded(**options: Any) -> object:
    """The middleware with default options. Only the proxy calls the application's check."""
    # Imported here, because the time of that import is part of our restarts only.
    from shard_coordinator.asgi import ShardMiddleware

    async def copies(_shard: object) -> AsyncIterator[defaultdict[str, uuid.UUID]]:
        yield defaultdict(uuid.uuid4)

    def is_ready() -> bool:
        return middleware.is_ready

    middleware = ShardMiddleware(
        _new_app(lambda request: request.state.shard_state, is_ready),
        namespace=NAMESPACE,
        key="/count/{name}",
        shard_count=256,
        state=copies,
        name=os.environ["HOST_NAME"],
        host=os.environ["HOST_NAME"],
        version=os.environ["APP_VERSION"],
        **options,
    )
    return middleware


def sharded_with_check() -> object:
    """The middleware calls the application's check too."""
    return sharded(health=is_healthy)
