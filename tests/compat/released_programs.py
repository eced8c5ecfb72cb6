"""Runs the nodes, executors, routers and web workers of an earlier release as subprocesses.

`release_dir` is the release's unpacked source. The module names below are those of the releases.

The compatibility tests mix these programs with the current code. A *web worker* is a server process
with the kit's ASGI middleware, which serves each request in the worker that owns its key.
"""

import asyncio
import contextlib
import json
import shutil
import sys
from pathlib import Path

import aiohttp

from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.ports import free_port
from tests.rig.processes import Processes
from tests.rig.releases import python_args_for_release
from tests.waiting import until

EXECUTORS = ("a", "b")
# Without balancing, only a fault or an operator can stop a shard.
JOBS_NAMESPACE_SETTINGS = """
[namespaces.jobs]
kind = "open"
policy = { heartbeat_interval_s = 0.5, balancer = { mode = "off" } }
"""


def released_node_program(release_dir: Path):
    """Return the Python arguments that run the release's node, which compacts its log often."""
    return python_args_for_release(release_dir, "tests.system.compacting")


def released_executor_command(release_dir: Path, folder: Path, *, name, urls, namespace, pause_s):
    """Return the command of an executor whose shards each write every `pause_s` seconds.

    They write to the `FencingStore` in `folder/store.sqlite`, which records each write and refuses
    those of former owners.
    """
    settings = {
        "name": name,
        "urls": urls,
        "namespace": namespace,
        "store": str(folder / "store.sqlite"),
        # Its log of starts and stops.
        "events_file": str(folder / f"{name}.events"),
        "lock_dir": str(folder),
        "pause_s": pause_s,
    }
    program = python_args_for_release(release_dir, "tests.system.worker")
    return [sys.executable, *program, json.dumps(settings)]


def script_command(release_dir: Path, module: str) -> list[str]:
    """Copy a script of this folder into the release, and return the command that runs it there."""
    shutil.copy(Path(__file__).with_name(f"{module}.py"), release_dir)
    return [sys.executable, *python_args_for_release(release_dir, module)]


class ReleasedClients:
    """The executors "a" and "b" of the namespace "jobs", and a process that declares shards."""

    def __init__(self, release_dir: Path, folder: Path, processes: Processes):
        self._release_dir = release_dir
        self._folder = folder
        self._processes = processes
        self.declared_keys: set[str] = set()
        """The shards that the released operator has declared and the released router has seen."""

    async def start(self, urls):
        for name in EXECUTORS:
            command = released_executor_command(
                self._release_dir, self._folder, name=name, urls=urls, namespace="jobs", pause_s=0.5
            )
            await self._processes.start(name, command)
        command = [*script_command(self._release_dir, "released_traffic"), "jobs", *urls]
        traffic = await self._processes.start("traffic", command, has_output=True)
        self._reader = asyncio.create_task(self._read_keys(traffic.stdout))

    async def _read_keys(self, output):
        async for line in output:
            self.declared_keys.add(line.decode().strip())

    async def wait_for_more_shards(self):
        """Wait until the released operator and router have created and routed ten more shards."""
        target = len(self.declared_keys) + 10
        await until(lambda: len(self.declared_keys) >= target or self._reader.done(), within_s=60)
        assert not self._reader.done(), f"the released kit failed; see the logs in {self._folder}"

    async def stop_declaring_shards(self):
        assert await self._processes.terminate("traffic") == 0
        await self._reader

    def started_keys(self) -> list[str]:
        """Return the shard key of each start that the executors have logged."""
        return self._logged_keys("start")

    def stopped_keys(self) -> list[str]:
        return self._logged_keys("stop")

    def _logged_keys(self, wanted_event):
        keys = []
        for name in EXECUTORS:
            for line in (self._folder / f"{name}.events").read_text().splitlines():
                _time, event, key = line.split()
                if event == wanted_event:
                    keys.append(key)
        return keys


async def serving_worker(http: aiohttp.ClientSession, url: str) -> str | None:
    """Return the name of the web worker that serves the URL, or None if nothing listens yet."""
    with contextlib.suppress(aiohttp.ClientConnectorError):
        async with http.get(url) as response:
            return (await response.json())["worker"]
    return None


async def start_released_web_worker(
    release_dir: Path, workers: WebWorkers, processes: Processes, *, key="/k/{key}"
) -> str:
    """Start the worker "old", make it the owner of the key "x", and return its URL for that key.

    With `key="sticky"`, it has sessions by the cookie "sid" instead of shards.
    """
    port = free_port()
    command = script_command(release_dir, "released_worker")
    await processes.start("old", [*command, str(port), key, NAMESPACE, *workers.endpoints])
    url = f"http://127.0.0.1:{port}/{'session' if key == 'sticky' else 'k/x'}"
    assert await until(lambda: serving_worker(workers.http, url), within_s=60) == "old"
    return url
