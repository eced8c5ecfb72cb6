"""A web worker with a counter per key in a `SqlStore`. Runs inside an unpacked release.

The arguments are `NAME PORT STORE_URL NAMESPACE ENDPOINT...`.
"""

import sys

import uvicorn

from shard_coordinator import SqlStore
from shard_coordinator.asgi import ShardMiddleware
from tests.asgi.stored_app import build_app

if __name__ == "__main__":
    name, port, store_url, namespace, *endpoints = sys.argv[1:]
    app = build_app(name)
    app.add_middleware(
        ShardMiddleware,
        namespace=namespace,
        endpoints=endpoints,
        name=name,
        key="/k/{key}",
        shard_count=1,
        state=SqlStore(store_url, default={"count": 0}, timeout_s=60),
    )
    uvicorn.run(app, port=int(port), ws="websockets-sansio")
