"""A service with a slow tenant, a failing tenant and a slow host, until the file `repaired` exists.

While the file `stuck` exists, the slow ones hang. Run as a module, it serves calls.
`app` serves the same through the middleware.
"""

import asyncio
import os
from pathlib import Path

from shard_coordinator import Executor, Method
from shard_coordinator.asgi import ShardMiddleware

WORK = Method[int, int]("work")
NAME = os.environ.get("WORKER_NAME", "")


async def work(shard, number):
    while (shard.key == "slow" or NAME == "w3") and Path("stuck").exists():  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.5)
    if not Path("repaired").exists():  # noqa: ASYNC240
        if shard.key == "bad":
            raise LookupError("no table")
        await asyncio.sleep(0.8 if shard.key == "slow" else 0.3 if NAME == "w3" else 0.0)
    return number


async def respond(scope, receive, send):
    if scope["type"] == "lifespan":
        for phase in ("startup", "shutdown"):
            await receive()
            await send({"type": f"lifespan.{phase}.complete"})
        return
    await work(scope["state"]["shard"], 0)
    await send({"type": "http.response.start", "status": 204})
    await send({"type": "http.response.body"})


def app():
    return ShardMiddleware(respond, namespace="tenants", name=NAME, key="/{key}")


async def serve_calls():
    executor = Executor(namespace="tenants", name=NAME)
    executor.serve(WORK)(work)
    async with executor:
        await executor.run_until_signalled()


if __name__ == "__main__":
    asyncio.run(serve_calls())
