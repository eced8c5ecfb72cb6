"""The application under test. With `NAMESPACE` set, it runs behind the middleware."""

import os
import time

from fastapi import FastAPI

app = FastAPI()

if namespace := os.environ.get("NAMESPACE"):
    from shard_coordinator.asgi import ShardMiddleware

    app.add_middleware(ShardMiddleware, namespace=namespace, key="/tenants/{tenant}")


@app.get("/tenants/{tenant}")
async def describe(tenant: str) -> dict[str, str | int]:
    """Do as little as a handler can, so that the middleware's share is as large as it gets."""
    return {"tenant": tenant, "worker": os.getpid()}


@app.get("/tenants/{tenant}/compute")
async def compute(tenant: str, cpu_s: float) -> dict[str, str | int]:
    """Use so much CPU time."""
    ends_at = time.thread_time() + cpu_s
    while time.thread_time() < ends_at:
        pass
    return await describe(tenant)
