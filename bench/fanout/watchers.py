"""Starts the router processes and collects their reports."""

import asyncio
import sys
from pathlib import Path
from typing import Final

import msgspec

from bench.fanout.routers import Seen, Told, Watch
from tests.rig.processes import Processes

ROUTERS: Final = "bench.fanout.routers"
WATCHERS: Final = 2
"""Routers are split across processes so that they are not the bottleneck."""
REACH_S: Final = 60.0
"""The timeout for notifying all routers, with room for a busy machine."""
LOOK_S: Final = 0.05
READ_S: Final = 1.0
"""Time for the nodes to read thousands of newly sent requests."""


class Watchers:
    """The processes of the routers."""

    def __init__(self, processes: Processes, names: list[str], routers: int) -> None:
        self._processes = processes
        self._names = names
        self.routers = routers

    @classmethod
    async def start(
        cls, folder: Path, processes: Processes, label: str, watch: Watch, module: str = ROUTERS
    ) -> "Watchers":
        """Start the router processes and wait until every router is watching.

        `module` is the program to run. `label` distinguishes groups within a run.
        """
        routers = watch.routers
        names = [f"watch-{label}-{number}" for number in range(WATCHERS)]
        for number, name in enumerate(names):
            share = routers // WATCHERS + (number < routers % WATCHERS)
            file = folder / f"{name}.json"
            file.write_bytes(msgspec.json.encode(msgspec.structs.replace(watch, routers=share)))
            argv = [sys.executable, "-m", module, str(file)]
            await processes.start(name, argv, has_output=True)
        watchers = cls(processes, names, routers)
        await watchers.open()
        return watchers

    async def told(self) -> list[Told]:
        """Fetch each process's current report."""
        return list(await asyncio.gather(*[self._told(name) for name in self._names]))

    async def _told(self, name: str) -> Told:
        process = self._processes.running[name]
        if process.stdin is None or process.stdout is None:
            raise RuntimeError(f"{name} has no stdin or stdout pipe")
        process.stdin.write(b"\n")
        async with asyncio.timeout(REACH_S):
            return msgspec.json.decode(await process.stdout.readline(), type=Told)

    async def open(self) -> None:
        """Wait until every router has an open poll."""
        async with asyncio.timeout(REACH_S):
            while True:
                if sum(one.waiting for one in await self.told()) == self.routers:
                    break
                await asyncio.sleep(LOOK_S)
        await asyncio.sleep(READ_S)

    async def reached(self, revision: int) -> Seen:
        """Wait until every router has received this revision or a later one."""
        async with asyncio.timeout(REACH_S):
            while True:
                seen = [
                    found
                    for told in await self.told()
                    for at, found in told.seen.items()
                    if at >= revision
                ]
                if sum(one.routers for one in seen) >= self.routers:
                    return Seen(
                        routers=sum(one.routers for one in seen),
                        bytes=sum(one.bytes for one in seen),
                        first_at=min(one.first_at for one in seen),
                        last_at=max(one.last_at for one in seen),
                    )
                await asyncio.sleep(LOOK_S)

    async def stop(self) -> None:
        """Stop the router processes."""
        for name in self._names:
            await self._processes.kill(name)
