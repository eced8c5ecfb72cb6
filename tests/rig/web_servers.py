"""Runs web servers and the development node as processes, for the web benchmark and for tests.

Each process has a name, under which its URL and its log can be looked up.
"""

import asyncio
import contextlib
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from shard_coordinator import Operator
from tests.ports import free_port_pair
from tests.rig.processes import Processes

WAIT_S: Final = 60.0
"""The timeout of every wait for a server; enough on a busy machine."""
_ROOT: Final = Path(__file__).parents[2]


class Servers:
    """Python programs that run in `folder`, where each logs to NAME.log."""

    def __init__(self, folder: Path, processes: Processes) -> None:
        self.folder: Final = folder
        self.processes: Final = processes
        self.endpoints = ""
        """The coordinator that servers started from now on will use."""
        self.urls: Final[dict[str, str]] = {}

    async def start(self, name: str, port: int, *argv: str, **variables: str) -> None:
        """Start `python -m ARGV` with these environment variables. It will listen on `port`."""
        variables |= {
            "SHARDCTL_ENDPOINTS": self.endpoints,
            # The kit's ASGI middleware numbers a server's workers by lock files in these folders,
            # which tests must not share.
            "TMPDIR": str(self.folder),
            "XDG_STATE_HOME": str(self.folder),
            "PYTHONPATH": str(_ROOT),
        }
        variables.setdefault("SHARDCTL_LOCAL_DIR", str(self.folder / "local-node"))
        assignments = [f"{variable}={value}" for variable, value in variables.items()]
        # `env -C` sets the working directory.
        command = [
            "/usr/bin/env",
            "-C",
            str(self.folder),
            *assignments,
            sys.executable,
            "-m",
            *argv,
        ]
        # The developer's own settings must not reach the server.
        inherited_settings = [variable for variable in os.environ if variable.startswith("SHARD")]
        await self.processes.start(name, command, without=inherited_settings)
        self.urls[name] = f"http://127.0.0.1:{port}"

    async def start_dev_node(self, port: int | None = None) -> None:
        """Start `coordinator dev`, a single node, and point servers started later at it.

        The node listens on `port` and `port + 1`. By default, a free pair is chosen.
        """
        if port is None:
            port = free_port_pair()
        await self.start("dev", port, "coordinator", "dev", "--port", str(port))
        self.endpoints = self.urls["dev"]
        async with Operator(self.endpoints, timeout_s=WAIT_S) as operator:
            await operator.create_namespace("ready", kind="open")  # waits for the election

    async def start_uvicorn(
        self, name: str, port: int, app: str, *options: str, workers: int = 1, **variables: str
    ) -> None:
        """Start uvicorn, and wait until all its workers have completed their startup."""
        line = "Application startup complete"
        # The log also has the lines of earlier runs under this name.
        expected_count = self.read_log(name).count(line) + workers
        options = (*options, "--no-access-log", f"--port={port}", f"--workers={workers}")
        await self.start(name, port, "uvicorn", app, *options, **variables)
        await self.wait_for_log(name, line, expected_count)
        await wait_for_port(port)

    def read_log(self, name: str) -> str:
        """Return what all runs of a server have written to stderr."""
        path = self.folder / f"{name}.log"
        return path.read_text() if path.exists() else ""

    async def wait_for_log(self, name: str, text: str, count: int = 1) -> None:
        """Wait until the log contains `text` at least `count` times."""
        deadline = asyncio.get_running_loop().time() + WAIT_S
        while self.read_log(name).count(text) < count:
            has_ended = self.processes.running[name].returncode is not None
            if has_ended or asyncio.get_running_loop().time() > deadline:
                raise RuntimeError(f"{name} did not log {text!r}:\n{self.read_log(name)}")
            await asyncio.sleep(0.01)

    async def stop(self, name: str) -> None:
        """Send SIGTERM, and wait until the server has exited by itself."""
        self.processes.send_signal(name, signal.SIGTERM)
        async with asyncio.timeout(WAIT_S):
            await self.processes.running[name].wait()
        await self.processes.kill(name)  # it has exited; this only frees its name


@contextlib.asynccontextmanager
async def run_servers(folder: Path) -> AsyncIterator[Servers]:
    """Yield a `Servers`. On exit, kill its processes and their workers."""
    async with Processes(folder) as processes:
        servers = Servers(folder, processes)
        try:
            yield servers
        except Exception as error:
            for name in processes.running:
                error.add_note(f"--- {name}\n{servers.read_log(name)[-2000:]}")
            raise
        finally:
            for pid in processes.pids:  # each leads its own process group
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(pid, signal.SIGKILL)


async def wait_for_port(port: int) -> None:
    """Wait until a loopback port accepts connections."""
    async with asyncio.timeout(WAIT_S):
        while True:
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", port)) == 0:
                    return
            await asyncio.sleep(0.01)
