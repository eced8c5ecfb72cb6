"""Runs the web benchmark's applications under uvicorn, each with the store that it needs.

`launcher` starts named processes in a scratch folder and keeps their logs.
"""

import asyncio
import contextlib
import os
import shutil
import signal
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from bench.web.client import CounterClient, connect_evenly, connect_to_proxy
from bench.web.stores import RunningStore, Store, running_store
from shard_coordinator.network.local import local_folder
from tests.ports import free_ports
from tests.rig.owner_proxy import start_proxy
from tests.rig.web_servers import Servers


class App(NamedTuple):
    """One of the measured applications."""

    factory: str
    """Its function, as `module:name` in `package`."""
    column: str = ""
    """Its column, in a table that has one per application."""
    store: Store = Store.SQLITE
    key_prefix: str | None = None
    """The path before the key, if it uses the middleware. Its workers then start a coordinator
    node on this machine (`local://`)."""
    variables: tuple[tuple[str, str], ...] = ()
    """Its own environment variables."""
    package: str = "bench.web"


SHARDED_COUNTER: Final = App("apps:sharded_counter", "Middleware", key_prefix="/count/")
STORED_COUNTER: Final = App(
    "apps:stored_counter", "`SqlStore`, `shard_count=256`", key_prefix="/count/"
)
REDIS_COUNTER: Final = App("apps:redis_counter", "Counts in Redis (redis-py)", Store.REDIS)
BARE_COUNTER: Final = App("apps:bare_counter", "Bare application")
"""Counts separately in each worker, and so shows the speed of the web framework alone."""


@dataclass(frozen=True, slots=True, eq=False)
class AppServer:
    """A running `uvicorn --workers N`, or HAProxy in front of N servers with one worker each."""

    app: App
    name: str
    """The launcher's name for the process on `port`, and the prefix of those behind it."""
    port: int
    workers: int
    has_proxy: bool
    node_folder: Path
    """The folder of its `local://` node, which exits when the folder is removed."""
    store: RunningStore

    async def start(self, launcher: Servers) -> None:
        """Start the processes, and wait until all workers have started."""
        if not self.has_proxy:
            await self._start_uvicorn(launcher, self.name, self.port, self.workers)
            return
        # With one to spare, since nothing listens on `self.port` yet.
        ports = [port for port in free_ports(self.workers + 1) if port != self.port][: self.workers]
        port_by_server = {f"{self.name}.{port}": port for port in ports}
        await asyncio.gather(
            *(
                self._start_uvicorn(launcher, name, port, 1, SHARDCTL_WORKER_NAME=f"web{number}")
                for number, (name, port) in enumerate(port_by_server.items(), start=1)
            )
        )
        await start_proxy(
            launcher, self.name, self.port, port_by_server, key_prefix=self.app.key_prefix
        )

    async def _start_uvicorn(
        self, launcher: Servers, name: str, port: int, workers: int, **variables: str
    ) -> None:
        variables.update(self.app.variables)
        variables |= {"SHARDCTL_LOCAL_DIR": str(self.node_folder), "STORE_URL": self.store.url}
        # Connections stay open through the other side's turn.
        options = ("--factory", "--timeout-keep-alive=75")
        factory = f"{self.app.package}.{self.app.factory}"
        await launcher.start_uvicorn(name, port, factory, *options, workers=workers, **variables)

    def process_names(self, launcher: Servers) -> list[str]:
        """Return the launcher's names for the web servers and the proxy."""
        return [name for name in launcher.processes.running if name.split(".")[0] == self.name]

    def root_pids(self, launcher: Servers) -> list[int]:
        """Return the processes that, with their descendants, take part in serving requests."""
        pids = [launcher.processes.running[name].pid for name in self.process_names(launcher)]
        if self.app.key_prefix is not None:
            pids.append(int((self.node_folder / local_folder.PID).read_text()))
        return [*pids, *self.store.pids]

    def connect_clients(
        self, count: int
    ) -> contextlib.AbstractAsyncContextManager[list[CounterClient]]:
        """Open `count` client connections, evenly spread over the workers."""
        if self.has_proxy:
            return connect_to_proxy(self.port, count=count)
        return connect_evenly(self.port, workers=self.workers, count=count)


@contextlib.asynccontextmanager
async def running_app(
    launcher: Servers, app: App, workers: int = 2, *, has_proxy: bool = False
) -> AsyncIterator[AppServer]:
    """Serve an application until the context exits."""
    async with running_store(app.store, launcher.folder) as store:
        (port,) = free_ports(1)
        name = f"{app.factory.partition(':')[2]}-{port}"
        server = AppServer(app, name, port, workers, has_proxy, launcher.folder / name, store)
        try:
            await server.start(launcher)
            yield server
            for process_name in server.process_names(launcher):
                await _kill_with_workers(launcher, process_name)
        finally:
            shutil.rmtree(server.node_folder, ignore_errors=True)


async def _kill_with_workers(launcher: Servers, name: str) -> None:
    """Kill uvicorn's whole process group, because workers outlive a killed supervisor."""
    supervisor = launcher.processes.running[name]
    os.killpg(supervisor.pid, signal.SIGKILL)
    await supervisor.wait()
    await launcher.processes.kill(name)  # it has exited; this removes it from `running`


@contextlib.asynccontextmanager
async def running_apps(
    launcher: Servers, apps: Iterable[App], workers: int = 2
) -> AsyncIterator[list[AppServer]]:
    """Serve several applications, so that their rounds can alternate."""
    async with contextlib.AsyncExitStack() as stack:
        yield [await stack.enter_async_context(running_app(launcher, app, workers)) for app in apps]


def resident_bytes(pid: int) -> int:
    """Return the memory that a process has in RAM."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def peak_resident_bytes(pid: int) -> int:
    """Return the most memory that a process has had in RAM."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) * 1024
