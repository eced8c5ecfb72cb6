"""Runs the web benchmark's applications under uvicorn, each with the store that it needs.

The applications are three versions of a counter of requests per key:

- "sharded" uses the middleware. With the endpoint `local://`, its workers start a coordinator node
  on this machine by themselves.
- "redis" keeps the counts in a Redis server, which is started here.
- "bare" counts separately in each worker, and shows the speed of the web framework alone.

`launcher` is the test rig's `Servers`, which starts named processes in a scratch folder and keeps
their logs. An `AppServer` describes one of those processes.
"""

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
COUNTER_APPS: Final = ("sharded", "redis", "bare")


@dataclass(frozen=True, slots=True)
class AppServer:
    """A running `uvicorn --workers N`: a supervisor process and its workers."""

    app: str
    """The name of its factory in `bench.web.apps`."""
    name: str
    """The name by which the launcher knows its process and log."""
    port: int
    workers: int
    node_folder: Path
    """The folder of its `local://` node, which exits when the folder is removed."""

    def connect_callers(self, count: int) -> contextlib.AbstractAsyncContextManager[list[Caller]]:
        """Open `count` client connections, evenly spread over the workers."""
        return connect_evenly(self.port, workers=self.workers, count=count)


@contextlib.asynccontextmanager
async def running_app(launcher: Servers, app: str, workers: int = 2) -> AsyncIterator[AppServer]:
    """Serve the application `app` until the context exits."""
    port, redis_port = free_ports(2)
    name = f"{app}-{port}"
    server = AppServer(app, name, port, workers, launcher.folder / name)
    async with contextlib.AsyncExitStack() as stack:
        if app == "redis":
            options = [
                "--bind",
                "127.0.0.1",
                "--port",
                str(redis_port),
                "--dir",
                str(launcher.folder),
            ]
            await launcher.processes.start(f"store-{port}", [REDIS, *options, "--save", ""])
            stack.push_async_callback(launcher.processes.kill, f"store-{port}")
            await wait_for_port(redis_port)
        # Removing the folder makes the `local://` node exit.
        stack.callback(shutil.rmtree, server.node_folder, ignore_errors=True)
        await launcher.start_uvicorn(
            name,
            port,
            f"bench.web.apps:{app}",
            "--factory",
            workers=workers,
            SHARDCTL_LOCAL_DIR=str(server.node_folder),
            REDIS_PORT=str(redis_port),
        )
        yield server
        await _kill_with_workers(launcher, name)


async def _kill_with_workers(launcher: Servers, name: str) -> None:
    """Kill uvicorn's whole process group, because workers outlive a killed supervisor."""
    supervisor = launcher.processes.running[name]
    os.killpg(supervisor.pid, signal.SIGKILL)
    await supervisor.wait()
    await launcher.processes.kill(name)  # it has exited; this removes it from `running`


@contextlib.asynccontextmanager
async def running_counters(launcher: Servers, workers: int = 2) -> AsyncIterator[list[AppServer]]:
    """Run all three counters, so that their rounds can alternate."""
    async with contextlib.AsyncExitStack() as stack:
        yield await asyncio.gather(
            *(
                stack.enter_async_context(running_app(launcher, app, workers))
                for app in COUNTER_APPS
            )
        )
