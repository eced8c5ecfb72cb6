"""A web worker with a shard and a stored counter for each key. Runs under either version.

`/web/KEY` counts in a web request. `/calls/KEY` counts in a call of another namespace, of which
each worker is also an executor. The arguments are `NAME PORT STORE_URL ENDPOINT...`.
"""

import contextlib
import sys
import uuid
from dataclasses import dataclass
from datetime import datetime
from zoneinfo import ZoneInfo

import uvicorn
from fastapi import FastAPI, Request

from shard_coordinator import Executor, Method, Router, SqlStore
from shard_coordinator.asgi import ShardMiddleware


@dataclass
class Counted:
    key: str
    count: int
    worker: str
    run: str
    at: datetime  # the two releases encode its zone differently


increment = Method[datetime, Counted]("increment")

if __name__ == "__main__":
    name, port, store_url, *endpoints = sys.argv[1:]
    runs = {}  # each start of a shard has a new handle

    def new_store():
        return SqlStore(store_url, default={"count": 0}, timeout_s=60)

    def count(shard, counter, at):
        counter["count"] += 1
        run = runs.setdefault(shard, uuid.uuid4().hex)
        return Counted(shard.key, counter["count"], name, run, at)

    def now():
        return datetime.now(ZoneInfo("Asia/Kolkata"))

    router = Router(endpoints, namespace="calls")
    executor = Executor(endpoints, namespace="calls", name=name, state=new_store())

    @executor.serve(increment)
    async def on_increment(shard, at, state):
        return count(shard, state, at)

    @contextlib.asynccontextmanager
    async def lifespan(_app):
        async with router, executor:
            yield

    app = FastAPI(lifespan=lifespan)

    @app.post("/web/{key}")  # noqa: FAST003 - the middleware reads it
    async def count_here(request: Request):
        return count(request.state.shard, request.state.shard_state, now())

    @app.post("/calls/{key}")
    async def count_by_call(key: str):
        counted = await router.ask(key, increment, at := now(), timeout_s=60)
        assert counted.at == at
        return counted

    app.add_middleware(
        ShardMiddleware,
        namespace="web",
        endpoints=endpoints,
        name=name,
        key="/web/{key}",
        state=new_store(),
    )
    uvicorn.run(app, port=int(port), access_log=False)
