"""Times a drain and the filling of a second worker, with a source tree's nodes and kit."""

import asyncio
import contextlib
import math
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Final

from bench.namespaces import NAMESPACE, NAMESPACE_PATH
from tests.rig.nodes import running_nodes
from tests.rig.processes import Processes
from tests.rig.releases import import_paths, python_args_for_release

WORKER: Final = Path(__file__).with_name("worker.py")
SET_UP_S: Final = 120.0
SETTLE_S: Final = 4.0
"""Two heartbeats, so that the leader has seen every start."""
WAIT_MAX_S: Final = 45.0
"""A longer operation is shown as infinitely long."""


class Workers:
    """Worker processes, and the number of shards that each runs once it has joined."""

    def __init__(self, processes: Processes, command: Sequence[str]) -> None:
        self.counts: dict[str, int] = {}
        self.readers: list[asyncio.Task[None]] = []
        self._processes, self._command = processes, command

    async def start(self, name: str, keys: Sequence[str] = ()) -> None:
        """Start a worker, and wait for its join."""
        process = await self._processes.start(name, [*self._command, name, *keys], has_output=True)
        self.readers.append(asyncio.create_task(self._read(name, process)))
        await self.wait_until(lambda: name in self.counts)

    async def _read(self, name: str, process: asyncio.subprocess.Process) -> None:
        while process.stdout and (line := await process.stdout.readline()):
            self.counts[name] = int(line)

    async def wait_until(self, holds: Callable[[], bool], timeout_s: float = SET_UP_S) -> None:
        async with asyncio.timeout(timeout_s):
            while not holds():
                if any(reader.done() for reader in self.readers):
                    raise RuntimeError("a worker has exited")
                await asyncio.sleep(0.01)

    async def seconds_until(self, holds: Callable[[], bool], since: float) -> float:
        try:
            await self.wait_until(holds, WAIT_MAX_S)
        except TimeoutError:
            return math.inf
        return time.monotonic() - since


@contextlib.asynccontextmanager
async def running_workers(tree: Path, folder: Path, urls: Sequence[str]) -> AsyncIterator[Workers]:
    command = ["/usr/bin/env", f"--chdir={folder}", f"PYTHONPATH={':'.join(import_paths(tree))}"]
    command += [f"SHARDCTL_LOCAL_DIR={folder}", f"TMPDIR={folder}"]
    command += [sys.executable, "-P", str(WORKER), ",".join(urls), NAMESPACE]
    async with Processes(folder) as processes:
        workers = Workers(processes, command)
        yield workers
    await asyncio.gather(*workers.readers)


async def time_drain(tree: Path, folder: Path, shards_each: int) -> float:
    """Drain one of three hosts over HTTP, and return the seconds until the others run all."""
    total = 3 * shards_each
    async with (
        running_nodes(folder, program=python_args_for_release(tree, "coordinator")) as nodes,
        running_workers(tree, folder, nodes.urls) as workers,
    ):
        counts = workers.counts
        await nodes.request_leader("PUT", NAMESPACE_PATH, {"kind": "fixed", "shard_count": total})
        await asyncio.gather(*map(workers.start, "abc"))
        await workers.wait_until(lambda: set(counts.values()) == {shards_each})
        await asyncio.sleep(SETTLE_S)
        began_at = time.monotonic()
        await nodes.request_leader("POST", f"{NAMESPACE_PATH}/hosts/a/drain", {"reason": "bench"})
        return await workers.seconds_until(lambda: counts["b"] + counts["c"] == total, began_at)


def has_local_node(tree: Path) -> bool:
    """Whether the tree's README already starts its workers on `local://`."""
    return 'Executor("local://"' in (tree / "README.md").read_text(encoding="utf-8")


async def time_second_worker(tree: Path, folder: Path, tenants: int, *, is_local: bool) -> float:
    """Add a worker once the first runs all. Return the seconds from its join until it has half."""
    async with contextlib.AsyncExitStack() as stack:
        urls, keys = ["local://"], [f"tenant-{number}" for number in range(tenants)]
        if not is_local:
            nodes = await stack.enter_async_context(
                running_nodes(folder, size=1, program=python_args_for_release(tree, "coordinator"))
            )
            namespace = {"kind": "fixed", "shard_count": tenants}
            await nodes.request_leader("PUT", NAMESPACE_PATH, namespace)
            urls, keys = nodes.urls, []
        workers = await stack.enter_async_context(running_workers(tree, folder, urls))
        counts = workers.counts
        await workers.start("a", keys)
        await workers.wait_until(lambda: counts["a"] == tenants)
        await workers.start("b", keys)
        return await workers.seconds_until(lambda: 2 * counts["b"] >= tenants, time.monotonic())
