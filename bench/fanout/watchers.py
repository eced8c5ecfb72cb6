"""Starts the router processes and collects their reports."""

import asyncio
from pathlib import Path
from typing import Final

import msgspec

from bench.fanout.routers import Report, Seen, Watch
from tests.rig.drivers import Driver
from tests.rig.processes import Processes

ROUTERS: Final = "bench.fanout.routers"
WATCHERS: Final = 2
"""Routers are split across processes so that they are not the bottleneck."""
REACH_S: Final = 60.0
"""The timeout for notifying all routers, with room for a busy machine."""
POLL_S: Final = 0.05
READ_S: Final = 1.0
"""Time for the nodes to read thousands of newly sent requests."""


class Watchers:
    """The processes of the routers."""

    def __init__(self, processes: Processes, drivers: list[Driver], routers: int) -> None:
        self._processes = processes
        self._drivers = drivers
        self.routers = routers

    @classmethod
    async def start(
        cls, folder: Path, processes: Processes, label: str, watch: Watch, module: str = ROUTERS
    ) -> "Watchers":
        """Start the router processes and wait until every router is watching.

        `module` is the program to run. `label` distinguishes groups within a run.
        """
        routers = watch.routers
        drivers = []
        for number in range(WATCHERS):
            share = routers // WATCHERS + (number < routers % WATCHERS)
            name, part = f"watch-{label}-{number}", msgspec.structs.replace(watch, routers=share)
            drivers.append(await Driver.start(folder, processes, name, module, part))
        watchers = cls(processes, drivers, routers)
        await watchers.open()
        return watchers

    async def reports(self) -> list[Report]:
        """Fetch each process's current report."""
        return await asyncio.gather(*[driver.query(Report) for driver in self._drivers])

    async def open(self) -> None:
        """Wait until every router has an open poll."""
        async with asyncio.timeout(REACH_S):
            while True:
                if sum(one.waiting for one in await self.reports()) == self.routers:
                    break
                await asyncio.sleep(POLL_S)
        await asyncio.sleep(READ_S)

    async def reached(self, revision: int) -> Seen:
        """Wait until every router has received this revision or a later one."""
        async with asyncio.timeout(REACH_S):
            while True:
                seen = [
                    delivery
                    for report in await self.reports()
                    for at, delivery in report.seen.items()
                    if at >= revision
                ]
                if sum(one.routers for one in seen) >= self.routers:
                    return Seen(
                        routers=sum(one.routers for one in seen),
                        bytes=sum(one.bytes for one in seen),
                        first_at=min(one.first_at for one in seen),
                        last_at=max(one.last_at for one in seen),
                    )
                await asyncio.sleep(POLL_S)

    async def stop(self) -> None:
        """Stop the router processes."""
        for driver in self._drivers:
            await self._processes.kill(driver.name)
