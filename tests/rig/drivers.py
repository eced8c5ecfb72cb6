"""Starts load generators as processes, so that they do not share an event loop with the benchmark.

A *driver* is such a process. It reads its settings from a JSON file, and prints a report as one
line of JSON for each line on its stdin.
"""

import asyncio
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

import msgspec

from tests.rig.processes import Processes

TIMEOUT_S: Final = 180.0
"""Enough for a driver that starts hundreds of executors on a busy machine."""


@dataclass(frozen=True, slots=True)
class Driver:
    """A running load generator."""

    name: str
    stdin: asyncio.StreamWriter
    stdout: asyncio.StreamReader

    @classmethod
    async def start(
        cls, folder: Path, processes: Processes, name: str, module: str, settings: msgspec.Struct
    ) -> Self:
        """Run `python -m MODULE FILE`, with the settings in the file."""
        path = folder / f"{name}.json"
        path.write_bytes(msgspec.json.encode(settings))
        argv = [sys.executable, "-m", module, str(path)]
        process = await processes.start(name, argv, has_output=True)
        assert process.stdin is not None
        assert process.stdout is not None
        return cls(name, process.stdin, process.stdout)

    async def request_report[T](self, report_type: type[T]) -> T:
        """Send a line to stdin and return the report. Raises RuntimeError if the driver exits."""
        self.stdin.write(b"\n")
        async with asyncio.timeout(TIMEOUT_S):
            line = await self.stdout.readline()
        if not line:
            raise RuntimeError(f"the driver {self.name} exited without a report")
        return msgspec.json.decode(line, type=report_type)
