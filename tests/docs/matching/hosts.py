"""One host of each version. Both have the routes of `matching.py` in docs/web/web.md.

They save in the working directory, and read `SHARDCTL_ENDPOINTS`. As a program, this takes the
arguments `VERSION NAME PORT TASK_LOAD`, and serves until SIGTERM.
"""

import asyncio
import contextlib
import json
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

DOCS = Path(__file__).parents[3] / "docs"
ADD_S = 0.02
"""How long adding a task takes, so that moves meet running requests."""


def run_blocks(page, pattern, variables):
    for source in re.findall(pattern + r"\n(.*?)```", (DOCS / page).read_text(), re.DOTALL):
        exec(compile(source, page, "exec"), variables)  # noqa: S102 - our own page
    return variables


def manuals_service():
    return run_blocks("web/web.md", r"`matching\.py`:\s+```python", {})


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


def tasks_file(shard):
    return Path(f"{shard.key}.tasks")


async def load_tasks(shard):
    return json.loads(tasks_file(shard).read_text()) if tasks_file(shard).exists() else []


async def save_tasks(shard, tasks):
    await asyncio.sleep(0.01)
    tasks_file(shard).write_text(json.dumps(tasks))


@contextlib.asynccontextmanager
async def kit_host(name, port):
    """Serve the blocks of transport.md with aiohttp, and yield their executor."""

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
                result = await page[verb](page["own_shard"](key), argument)
            else:
                result = await page[f"{verb}_anywhere"](key, argument)
        except Misdirected:
            return web.Response(status=421)
        except ShardParked, Unavailable:
            return web.Response(status=503)
        return web.Response(status=204) if result is None else web.json_response(result)

    router = Router(namespace="lists")
    page = {
        "endpoints": None,
        "name": name,
        "address": f"127.0.0.1:{port}",
        "router": router,
        "load_tasks": load_tasks,
        "save_tasks": save_tasks,
        "validate": lambda _: asyncio.sleep(ADD_S),
        "forward_add": lambda address, key, task: forward(address, key, "add", task=task),
        "forward_poll": lambda address, key, wait_s: forward(address, key, "poll", wait_s=wait_s),
    }
    with mock.patch("socket.gethostname", return_value=name):
        run_blocks("workers/transport.md", "```python (?:lists|poll|switchboard)", page)
    app = web.Application()
    app.router.add_post("/lists/{key}/{verb}", serve)
    runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=70, access_log=None)
    await runner.setup()
    async with router, aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
        try:
            async with page["executor"]:
                await web.TCPSite(runner, "127.0.0.1", port).start()
                yield page["executor"]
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
