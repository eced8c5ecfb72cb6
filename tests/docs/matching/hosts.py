"""One host of each version. Both have the routes of `matching.py` in docs/web/web.md.

They save in the working directory, and read `SHARDCTL_ENDPOINTS`. As a program, this takes the
arguments `VERSION NAME PORT TASK_LOAD`, and serves until SIGTERM.
"""

import asyncio
import contextlib
import re
import sys
from pathlib import Path
from unittest import mock

import aiohttp
import uvicorn
from aiohttp import web
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware

from shard_coordinator import Misdirected, Router, ShardParked, Unavailable
from tests.docs.matching.own_transport import ADD_S, TaskLists

DOCS = Path(__file__).parents[3] / "docs"


def manuals_service():
    page, variables = (DOCS / "web/web.md").read_text(), {}
    source = re.search(r"`matching\.py`:\s+```python\n(.*?)```", page, re.DOTALL)[1]
    exec(compile(source, "web.md", "exec"), variables)  # noqa: S102 - our own page
    return variables


def middleware_config(name, port, task_load):
    """Return uvicorn's settings. `task_load` stands for the CPU seconds that a real task takes."""

    async def work(request, call_next):
        if request.url.path.endswith("/add"):
            if not request.query_params["task"].startswith("burst"):
                request.state.shard.add_load(task_load)
            await asyncio.sleep(ADD_S)
        return await call_next(request)

    app = manuals_service()["app"]
    app.user_middleware[0].kwargs.update(name=name, host=name, peer_host="127.0.0.1")
    app.user_middleware.append(Middleware(BaseHTTPMiddleware, dispatch=work))
    return uvicorn.Config(app, port=port, ws="none", log_config=None, timeout_keep_alive=600)


@contextlib.asynccontextmanager
async def kit_host(name, port):
    """Serve `TaskLists` with aiohttp, and yield their executor."""

    async def forward(address, key, verb, **query):
        url = f"http://{address}/lists/{key}/{verb}"
        try:
            async with http.post(url, params={"forwarded": "", **query}) as response:
                if response.status == 421:
                    raise Misdirected(key)
                response.raise_for_status()
                return await response.json() if response.status == 200 else None
        except aiohttp.ClientConnectorError as error:
            raise Misdirected(key) from error

    async def serve(request):
        key, verb, query = request.match_info["key"], request.match_info["verb"], request.query
        argument = query["task"] if verb == "add" else float(query["wait_s"])
        try:
            if "forwarded" in query:
                result = await getattr(lists, verb)(lists.own_shard(key), argument)
            else:
                result = await getattr(lists, f"{verb}_anywhere")(key, argument)
        except Misdirected:
            return web.Response(status=421)
        except ShardParked, Unavailable:
            return web.Response(status=503)
        return web.Response(status=204) if result is None else web.json_response(result)

    router = Router(namespace="lists")
    with mock.patch("socket.gethostname", return_value=name):
        lists = TaskLists(router, forward, name=name, address=f"127.0.0.1:{port}")
    app = web.Application()
    app.router.add_post("/lists/{key}/{verb}", serve)
    runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=70, access_log=None)
    await runner.setup()
    async with router, aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
        try:
            async with lists.executor:
                await web.TCPSite(runner, "127.0.0.1", port).start()
                yield lists.executor
        finally:
            await runner.cleanup()


async def run_kit_host(name, port):
    async with kit_host(name, port) as executor:
        await executor.run_until_signalled()


if __name__ == "__main__":
    if sys.argv[1] == "kit":
        asyncio.run(run_kit_host(sys.argv[2], int(sys.argv[3])))
    else:
        uvicorn.Server(middleware_config(sys.argv[2], int(sys.argv[3]), float(sys.argv[4]))).run()
