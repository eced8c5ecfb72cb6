"""Starts and stops the process that simulates steady-state executors."""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from bench.api import target
from bench.api.target import Fleet, Held
from bench.fanout.executors import Counts, Executor, Settings
from tests.rig.drivers import Driver
from tests.rig.processes import Processes
from tests.rig.results import progress

INTERVAL_S: Final = 2.0
"""The default policy's heartbeat interval."""
NAME: Final = "executors"


class ConstantLoad(random.Random):
    """Gives every shard the same load: there is nothing to move."""

    def random(self) -> float:
        """Return a constant 0.5."""
        return 0.5


@asynccontextmanager
async def executors_at_rest(
    folder: Path, processes: Processes, url: str, fleet: Fleet, held: Held
) -> AsyncIterator[None]:
    """Send the fleet's heartbeats and polls to a node. Raises at the end if a request failed."""
    executors = [
        Executor(request, f"{fleet.path(name)}/assignments?incarnation={name}")
        for name, (request,) in zip(
            held, target.heartbeats(fleet, held, ConstantLoad()), strict=True
        )
    ]
    settings = Settings(url, INTERVAL_S, executors)
    driver = await Driver.start(folder, processes, NAME, "bench.fanout.executors", settings)
    await driver.read(Counts)  # all are connected
    progress(f"{len(executors):,} executors running")
    yield
    driver.stdin.close()
    (await driver.read(Counts)).check()
    await processes.kill(NAME)
