"""A web worker with a shard and a stored counter for each key. Runs under either version.

The arguments are `NAME PORT STORE_URL NAMESPACE ENDPOINT...`.
"""

import sys
import uuid

import uvicorn
from fastapi import FastAPI, Request

from shard_coordinator import SqlStore
from shard_coordinator.asgi import ShardMiddleware

if __name__ == "__main__":
    name, port, store_url, namespace, *endpoints = sys.argv[1:]
    app = FastAPI()
    runs = {}  # each start of a shard has a new handle

    @app.post("/k/{key}")
    async def count(key: str, request: Request):
        counter = request.state.shard_state
        counter["count"] += 1
        run = runs.setdefault(request.state.shard, uuid.uuid4().hex)
        return {"key": key, "count": counter["count"], "worker": name, "run": run}

    app.add_middleware(
        ShardMiddleware,
        namespace=namespace,
        endpoints=endpoints,
        name=name,
        key="/k/{key}",
        state=SqlStore(store_url, default={"count": 0}, timeout_s=60),
    )
    uvicorn.run(app, port=int(port), access_log=False)
