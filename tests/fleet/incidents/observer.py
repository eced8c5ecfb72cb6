"""Records what the leader tells an operator during an incident."""

import asyncio
from typing import Final

from shard_coordinator.views import HoldView
from tests.fleet.incidents.coordinated import CoordinatedFleet
from tests.fleet.process import NAMESPACE

LOOK_INTERVAL_S: Final = 30.0


class Observer:
    def __init__(self, fleet: CoordinatedFleet) -> None:
        self.parked: Final[set[str]] = set()
        self.holds: Final[dict[float, list[HoldView]]] = {}
        self._fleet: Final = fleet

    async def watch_events(self) -> None:
        """Collect the parked tenants, and trace every event."""
        async for page in self._fleet.operator.watch_events(NAMESPACE):
            for event in page.events:
                if event.kind == "shard_parked":
                    self.parked.add(event.shard or "")
                fields = (event.shard, event.executor, event.target, event.cause, event.detail)
                self._fleet.log(f"   {event.kind} x{event.count} {' '.join(filter(None, fields))}")

    async def watch_holds(self) -> None:
        """Read the holds, from which `shardctl cluster check` derives its result."""
        fleet = self._fleet
        while True:
            await asyncio.sleep(LOOK_INTERVAL_S)
            holds = await fleet.operator.holds()
            self.holds[round(fleet.now())] = holds
            fleet.log(f"tenants {fleet.counts()}")
            for hold in holds:
                fleet.log(f"   {hold.severity} {hold.kind}: {hold.message}")
