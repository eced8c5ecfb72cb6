"""Starts and stops the process that simulates steady-state executors."""

import asyncio
import random
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from bench.api import target
from bench.api.target import Fleet, Held
from bench.fanout.executors import Executor, Live, Lived
from tests.rig.processes import Processes
from tests.rig.results import progress

INTERVAL_S: Final = 2.0
"""The default policy's heartbeat interval."""
READY_S: Final = 120.0
NAME: Final = "executors"


class Even(random.Random):
    """Gives every shard the same load: there is nothing to move."""

    def random(self) -> float:
        """Return a constant 0.5."""
        return 0.5


async def start(
    folder: Path,
    processes: Processes,
    url: str,
    fleet: Fleet,
    held: Held,
    *,
    poll_urls: Sequence[str] = (),
) -> None:
    """Start the process and wait until every executor is sending heartbeats and polling."""
    executors = [
        Executor(request, f"{fleet.path(name)}/assignments?incarnation={name}")
        for name, (request,) in zip(held, target.heartbeats(fleet, held, Even()), strict=True)
    ]
    file = folder / "live.json"
    file.write_bytes(msgspec.json.encode(Live(url, [*poll_urls] or [url], INTERVAL_S, executors)))
    argv = [sys.executable, "-m", "bench.fanout.executors", str(file)]
    driver = await processes.start(NAME, argv, has_output=True)
    assert driver.stdout is not None
    async with asyncio.timeout(READY_S):
        await driver.stdout.readline()
    progress(f"{len(executors):,} executors running")


async def stop(processes: Processes) -> Lived:
    """Stop the process and return its results."""
    driver = processes.running[NAME]
    if driver.stdout is None or driver.stdin is None:
        raise RuntimeError("the driver has no stdin or stdout pipe")
    driver.stdin.close()
    async with asyncio.timeout(READY_S):
        lived = msgspec.json.decode(await driver.stdout.readline(), type=Lived)
    await processes.kill(NAME)
    return lived
