"""A web worker that counts requests per key in a database.

Run `python -m tests.system.faults.web_worker PORT DATABASE_URL OPTIONS`. OPTIONS are arguments of
`ShardMiddleware`, in JSON.
"""

import json
import sys

import uvicorn
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

from shard_coordinator import SqlStore
from shard_coordinator.asgi import ShardMiddleware
from shard_coordinator.link import unix


async def count(request):
    state = request.state.shard_state
    state["count"] += request.method == "POST"
    return JSONResponse(state)


if __name__ == "__main__":
    port, url, options = sys.argv[1:]
    unix.HAS_UNIX_LINKS = False  # as if each worker had its own machine
    app = ShardMiddleware(
        Starlette(routes=[Route("/count/{name}", count, methods=["GET", "POST"])]),
        key="/count/{name}",
        state=SqlStore(url, default={"count": 0}),
        ready_path="/ready",
        peer_host="127.0.0.1",
        **json.loads(options),
    )
    uvicorn.run(app, host="127.0.0.1", port=int(port), access_log=False)
