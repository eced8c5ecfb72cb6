"""An executor that takes batches over HTTP, and does nothing with them: `worker NAME PORT`."""

import sys

import uvloop
from aiohttp import web

from bench.namespaces import NAMESPACE
from shard_coordinator import Executor, Shard


async def do_nothing(_shard: Shard, _items: object = None) -> None:
    pass


async def serve(name: str, port: str) -> None:
    executor = Executor(
        namespace=NAMESPACE,
        name=name,
        address=f"http://127.0.0.1:{port}",
        on_start=do_nothing,
        on_stop=do_nothing,
    )

    async def receive(request: web.Request) -> web.Response:
        return web.json_response(await executor.receive(await request.json(), do_nothing))

    app = web.Application()
    app.router.add_post("/", receive)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", int(port)).start()
    async with executor:
        await executor.run_until_signalled()


if __name__ == "__main__":
    uvloop.run(serve(*sys.argv[1:]))
