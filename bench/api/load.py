"""Runs a driver subprocess with a timeout, then reads and validates its result."""

import itertools
from pathlib import Path
from typing import Final

from bench.api.driver import Load, LoadResult
from tests.rig.drivers import Driver
from tests.rig.processes import Processes

SLACK_S: Final = 15.0
"""Time allowed for a driver's startup and exit, in addition to the measurement."""
END_S: Final = 5.0
_numbers = itertools.count(1)


async def run_load(folder: Path, processes: Processes, task: Load) -> LoadResult:
    """Run one driver against one server. Raises if any response is not 200."""
    name = f"driver-{next(_numbers)}"
    driver = await Driver.start(folder, processes, name, "bench.api.driver", task)
    result = await driver.read(LoadResult, task.warm_up_s + task.seconds + SLACK_S)
    await processes.finish(name, END_S)
    if result.failed:
        raise RuntimeError(f"{result.failed} requests failed: {result.example}")
    return result
