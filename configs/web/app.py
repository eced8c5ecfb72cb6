"""A counter per name. docs/web/web-deployment.md runs it on three hosts."""

# ruff: noqa: INP001 - it is copied to the hosts, and is no part of a package

import os

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from shard_coordinator import SqlStore
from shard_coordinator.asgi import ShardMiddleware


async def count(request: Request) -> JSONResponse:
    """Add one. The response waits until the database has the new count."""
    counter = request.state.shard_state
    counter["count"] += 1
    return JSONResponse(counter)


async def login(_request: Request) -> JSONResponse:
    """Has no key, so it runs in the worker that received it."""
    return JSONResponse({"user": "guest"})


routes = [Route("/count/{name}", count, methods=["POST"]), Route("/login", login)]
app = ShardMiddleware(
    Starlette(routes=routes),
    namespace="counts",
    key="/count/{name}",
    shard_count=256,
    # The memory in kubernetes.yaml follows from max_bytes.
    state=SqlStore(os.environ["DATABASE_URL"], default={"count": 0}, max_bytes=16 * 2**20),
    ready_path="/ready",
    host=os.environ.get("MACHINE_NAME"),  # for containers, whose hostname is not the machine's
    version=os.environ.get("APP_VERSION", ""),  # so that shards prefer the new version
)
