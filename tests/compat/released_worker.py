"""A web worker named "old". Runs inside the unpacked release 0.2.0 and uses its test service.

A *web worker* is a uvicorn process whose `ShardMiddleware` joins as an executor.
`released_programs.py` starts this one beside workers of the current code, to test that both
versions work together. The arguments are `PORT NAMESPACE ENDPOINT...`.
"""

import asyncio
import sys

import uvicorn

from shard_coordinator.asgi import ShardMiddleware
from tests.asgi.service import build_app


def state(shard):
    """Provide each shard's state to the application. Nothing needs saving when a shard stops."""
    yield f"state of {shard.key}"


if __name__ == "__main__":
    port, namespace, *endpoints = sys.argv[1:]
    # Nothing here reads the `events` that handlers record, or opens the `gate` of the slow route.
    app = build_app(name="old", events=[], gate=asyncio.Event())
    options = {"namespace": namespace, "endpoints": endpoints, "name": "old", "state": state}
    app.add_middleware(ShardMiddleware, key="/k/{key}", **options)
    uvicorn.run(app, port=int(port), ws="websockets-sansio")
