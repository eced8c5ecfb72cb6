"""Lists in a `SqlStore`, to which clients append unique elements. It also runs on the last release.

No handler suspends between a change of a key that is read and its wait for the save. A change of a
handler that still runs is visible, so the check would rightly find it in other responses.
"""

import asyncio
import contextlib
import json
import os

from starlette.applications import Starlette
from starlette.responses import JSONResponse, StreamingResponse
from starlette.routing import Route

import shard_coordinator
from shard_coordinator import FencedOut, SqlStore
from shard_coordinator.asgi import Jobs, ShardMiddleware

NAMESPACE = "lists"
JOB_KEYS = [f"job{number}" for number in range(60)]  # so that some are due during each fault


def element_of(request):
    return request.query_params["element"]


def use_other(request):
    return request.app.state.store.use(request.state.shard, request.query_params["other"])


async def read(request):
    return JSONResponse(request.state.shard_state)


def read_in_thread(request):
    return JSONResponse(list(request.state.shard_state))


async def refuse(request):
    return JSONResponse(request.state.shard_state, 409)


async def append(request):
    request.state.shard_state.append(element_of(request))
    return await read(request)


async def append_and_refuse(request):
    await append(request)
    return await refuse(request)


async def append_in_stream(request):
    await append(request)
    return StreamingResponse(iter([json.dumps(request.state.shard_state)]))


async def delete(request):
    await request.state.stored.delete()
    return JSONResponse(None)


async def read_other(request):
    async with use_other(request) as other:
        return JSONResponse(other.value)


async def append_other(request):
    async with use_other(request) as other:
        await asyncio.sleep(float(request.query_params["delay_s"]))
        other.value.append(element_of(request))
        return JSONResponse(other.value)


async def append_other_until_saved(request):
    for _ in range(2):
        with contextlib.suppress(FencedOut):
            return await append_other(request)
    return await append_other(request)


async def append_twice(request):
    """First to a child key that nobody reads, so that a conflict leaves half of the request."""
    key = f"{request.state.stored.key}/log"
    async with request.app.state.store.use(request.state.shard, key) as log:
        log.value.append(element_of(request))
    return await append_other(request)


async def delete_other(request):
    async with use_other(request) as other:
        await other.delete()
    return JSONResponse(None)


async def kit_path(_request):
    return JSONResponse(shard_coordinator.__file__)


def append_run(shard, state, due):
    """Only a new owner may repeat a run whose change is saved."""
    state.append(f"{due} by {os.getpid()} at {shard.epoch}")


READS = (read, read_in_thread, read_other)
WRITES = (
    refuse,
    append,
    append_and_refuse,
    append_in_stream,
    delete,
    append_other,
    append_other_until_saved,
    append_twice,
    delete_other,
)


def create_app():
    routes = [
        Route(f"/k/{{key}}/{handler.__name__}", handler, methods=[method])
        for method, handlers in (("GET", READS), ("POST", WRITES))
        for handler in handlers
    ]
    app = Starlette(routes=[*routes, Route("/kit", kit_path)])
    store = app.state.store = SqlStore(
        os.environ["STORE_URL"], default=[], **json.loads(os.environ["STORE_OPTIONS"])
    )
    if shard_count := int(os.environ["STORE_SHARDS"]):
        options = {"shard_count": shard_count}
    else:
        options = {"always": JOB_KEYS, "jobs": Jobs()}
        options["jobs"].job(every=24)(append_run)
    return ShardMiddleware(
        app, namespace=NAMESPACE, host=os.environ["WORKER"], key="/k/{key}", state=store, **options
    )
