"""Starts the applications under uvicorn, with Redis or a `local://` node of their own."""

import asyncio
import contextlib
import os
import shutil
import signal
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench.web.callers import Caller, connect_evenly
from tests.rig.processes import free_ports
from tests.rig.web_servers import Servers, wait_for_port

REDIS: Final = shutil.which("redis-server") or "redis-server"
APPS: Final = ("sharded", "redis", "bare")


@dataclass(frozen=True, slots=True)
class Server:
    """One `uvicorn --workers N`."""

    app: str
    """The name of its factory in `bench.web.apps`."""
    name: str
    """Its name in `Servers`."""
    port: int
    workers: int
    node_folder: Path
    """The folder of its `local://` node, which exits when the folder is removed."""

    def callers(self, count: int) -> contextlib.AbstractAsyncContextManager[list[Caller]]:
        """Connect `count` callers, evenly spread over the workers."""
        return connect_evenly(self.port, workers=self.workers, callers=count)


@contextlib.asynccontextmanager
async def serve(servers: Servers, app: str, workers: int = 2) -> AsyncIterator[Server]:
    """Run a factory of `bench.web.apps` with default options."""
    port, redis_port = free_ports(2)
    name = f"{app}-{port}"
    server = Server(app, name, port, workers, servers.folder / name)
    async with contextlib.AsyncExitStack() as stack:
        if app == "redis":
            options = [
                "--bind",
                "127.0.0.1",
                "--port",
                str(redis_port),
                "--dir",
                str(servers.folder),
            ]
            await servers.processes.start(f"store-{port}", [REDIS, *options, "--save", ""])
            stack.push_async_callback(servers.processes.kill, f"store-{port}")
            await wait_for_port(redis_port)
        stack.callback(shutil.rmtree, server.node_folder, ignore_errors=True)  # ends the node
        await servers.start_uvicorn(
            name,
            port,
            f"bench.web.apps:{app}",
            "--factory",
            workers=workers,
            SHARDCTL_LOCAL_DIR=str(server.node_folder),
            REDIS_PORT=str(redis_port),
        )
        yield server
        os.killpg(servers.processes.running[name].pid, signal.SIGKILL)
        await servers.processes.running[name].wait()
        await servers.processes.kill(name)


@contextlib.asynccontextmanager
async def serve_all(servers: Servers, workers: int = 2) -> AsyncIterator[list[Server]]:
    """Run all three counters, so that their rounds can alternate."""
    async with contextlib.AsyncExitStack() as stack:
        yield await asyncio.gather(
            *(stack.enter_async_context(serve(servers, app, workers)) for app in APPS)
        )
