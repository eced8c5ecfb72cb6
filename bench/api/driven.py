"""Runs a driver subprocess with a timeout, then reads and validates its result."""

import asyncio
import itertools
import sys
from pathlib import Path
from typing import Final

import msgspec

from bench.api.driver import Drive, Driven
from tests.rig.processes import Processes

SLACK_S: Final = 15.0
"""Time allowed for a driver's startup and exit, in addition to the measurement."""
END_S: Final = 5.0
_numbers = itertools.count(1)


async def driven(folder: Path, processes: Processes, task: Drive) -> Driven:
    """Run one driver against one server. Raises if any response is not 200."""
    name = f"driver-{next(_numbers)}"
    path = folder / f"{name}.json"
    path.write_bytes(msgspec.json.encode(task))
    argv = [sys.executable, "-m", "bench.api.driver", str(path)]
    process = await processes.start(name, argv, has_output=True)
    if process.stdout is None:
        raise RuntimeError("the driver has no output")
    async with asyncio.timeout(task.warm_up_s + task.seconds + SLACK_S):
        line = await process.stdout.readline()
    await processes.finish(name, END_S)
    if not line:
        raise RuntimeError(f"the driver failed; see {folder / name}.log")
    found = msgspec.json.decode(line, type=Driven)
    if found.failed:
        raise RuntimeError(f"{found.failed} requests failed: {found.example}")
    return found
