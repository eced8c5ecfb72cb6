"""Runs a fleet's programs as if each had a host of its own, and restarts those that end."""

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Final

from tests.rig.nodes import Nodes, running_nodes
from tests.rig.processes import Processes
from tests.rig.web_servers import WAIT_S, Servers

RESTART_S: Final = 1.0


class Hosts:
    """Each host has one process, and a folder that is its working directory and its `TMPDIR`.

    A worker therefore cannot see the lock files of the others, and only its own successor can
    report its crash.
    """

    def __init__(self, folder: Path, processes: Processes, tasks: asyncio.TaskGroup) -> None:
        self.root: Final = folder
        self.endpoints = ""
        """The coordinator of the programs that are started from now on."""
        self._processes = processes
        self._tasks = tasks
        self._supervisors: dict[str, asyncio.Task[None]] = {}

    @property
    def pids(self) -> dict[str, int]:
        """The process of each host that has one now."""
        running = self._processes.running.items()
        return {host: process.pid for host, process in running if process.returncode is None}

    def folder(self, host: str) -> Path:
        folder = self.root / host
        folder.mkdir(mode=0o700, exist_ok=True)
        return folder

    async def start(self, host: str, argv: Sequence[str], **variables: str) -> None:
        """Run `python -m ARGV`, and again `RESTART_S` after each of its ends."""
        launcher = Servers(self.folder(host), self._processes)
        launcher.endpoints = self.endpoints

        async def launch() -> None:
            await launcher.start(host, 0, *argv, HOST_NAME=host, **variables)

        async def supervise() -> None:
            while True:
                await self._processes.running[host].wait()
                await self._processes.kill(host)  # it has exited; this only frees its name
                await asyncio.sleep(RESTART_S)
                await launch()

        await launch()
        self._supervisors[host] = self._tasks.create_task(supervise())

    def send_signal(self, host: str, number: signal.Signals) -> None:
        """Do nothing if the host's process has ended."""
        if host in self.pids:
            self._processes.send_signal(host, number)

    async def kill_and_wait(self, host: str) -> None:
        """Kill the host's process, which is then restarted."""
        if (process := self._processes.running.get(host)) is not None:
            self.send_signal(host, signal.SIGKILL)
            await process.wait()

    async def stop(self, host: str, number: signal.Signals = signal.SIGTERM) -> None:
        """Send the signal, and wait for the process to end. It is not restarted."""
        self._supervisors.pop(host).cancel()
        self.send_signal(host, number)
        if host in self._processes.running:
            await self._processes.close_stdin_and_wait(host, WAIT_S)

    def end_restarts(self) -> None:
        for supervisor in self._supervisors.values():
            supervisor.cancel()


@contextlib.asynccontextmanager
async def empty_hosts(folder: Path) -> AsyncIterator[Hosts]:
    """Yield a fleet without programs. Those that it starts are killed when the context exits."""
    async with Processes(folder) as processes, asyncio.TaskGroup() as tasks:
        hosts = Hosts(folder, processes, tasks)
        yield hosts
        hosts.end_restarts()


@contextlib.asynccontextmanager
async def running_node(hosts: Hosts, namespace: str) -> AsyncIterator[Nodes]:
    """Give the hosts a coordinator of one node, with a journal and default settings."""
    async with running_nodes(hosts.root, size=1, has_journal=True) as nodes:
        await nodes.create_namespace_with_retries(namespace)
        (hosts.endpoints,) = nodes.urls
        yield nodes
