"""Defines the demo's executors, hosts and policy, and keeps the display state current."""

import asyncio
import contextlib
from pathlib import Path
from typing import Final

import msgspec

from coordinator.demo.display_state import Balance, DisplayState
from coordinator.demo.fleet import Fleet
from coordinator.demo.processes import Processes
from coordinator.demo.workload import Workload
from shard_coordinator import ShardCoordinatorError
from shard_coordinator.network import calls

NAMESPACE: Final = "flights"
EXECUTORS: Final = {f"executor-{number}": f"host-{(number + 1) // 2}" for number in range(1, 11)}
"""The host of each executor, two to a host."""
ADDED: Final = ("executor-9", "executor-10")
"""These join in the scale-out."""
LEASE_S: Final = 3.0
POLICY: Final = {
    "lease_ttl_s": LEASE_S,
    "heartbeat_interval_s": 0.5,  # six tries within a lease
    "initial_placement": "hash",  # the demo starts from what most services use
    "initial_hold_s": 0.5,  # shards are declared after all executors join, so none is delayed
}
POLL_S: Final = 0.3
"""The refresh interval, short enough for changes to appear immediate."""
POLL_TIMEOUT_S: Final = 1.0


class Monitor:
    """The running fleet and its display state."""

    def __init__(
        self, folder: Path, processes: Processes, workload: Workload, display: DisplayState
    ) -> None:
        self.display = display
        self.fleet = Fleet(
            folder,
            processes,
            namespace=NAMESPACE,
            executors={name: host for name, host in EXECUTORS.items() if name not in ADDED},
            keys=workload.keys,
            workload=workload,
        )
        self._polling: asyncio.Task[None] | None = None

    async def open(self) -> None:
        """Start the nodes and begin polling them."""
        await self.fleet.start_nodes(POLICY)
        self.display.add_event(f"dashboard: {self.fleet.nodes.urls[0]}/#ns={NAMESPACE}")
        self._polling = asyncio.create_task(self._poll())

    async def close(self) -> None:
        """Stop the routers cleanly, stop polling and close connections."""
        with contextlib.suppress(TimeoutError):
            await self.fleet.end_routers()
        if self._polling is not None:
            self._polling.cancel()
            await asyncio.gather(self._polling, return_exceptions=True)
        await self.fleet.close()

    async def balance(self, timeout_s: float = 5.0) -> Balance:
        """The balance as the leader sees it."""
        connection = self.fleet.operator.connection
        response = await connection.fetch(calls.balance(NAMESPACE), timeout_s=timeout_s)
        return msgspec.json.decode(response.body, type=Balance)

    async def _poll(self) -> None:
        """Refresh the display state until cancelled."""
        while True:
            with contextlib.suppress(ShardCoordinatorError):
                self._show(await self.balance(POLL_TIMEOUT_S))
            await self._poll_nodes()
            await self._poll_executors()
            counts = self.fleet.counts
            self.display.moves = self.fleet.moves
            self.display.lookups, self.display.ownerless = counts.lookups, counts.ownerless
            await asyncio.sleep(POLL_S)

    def _show(self, balance: Balance) -> None:
        """Show only complete statistics. A new leader knows the loads of only some shards."""
        self.display.unmeasured = balance.unmeasured
        if not balance.unmeasured:
            self.display.balance = balance
            self.display.spreads.append(balance.spread)

    async def _poll_nodes(self) -> None:
        nodes = self.fleet.nodes
        names = nodes.running
        views = await asyncio.gather(*[nodes.cluster_view(name) for name in names])
        roles = dict.fromkeys(nodes.names, "killed")
        for name, view in zip(names, views, strict=True):
            roles[name] = "starting" if view is None else view.role_of(name)
        self.display.nodes = roles
        self.display.leader = next((name for name, role in roles.items() if role == "leader"), "")

    async def _poll_executors(self) -> None:
        with contextlib.suppress(ShardCoordinatorError):
            views = await self.fleet.operator.executors(NAMESPACE)
            seen = {view.executor: view.status for view in views}
            for name in self.fleet.executors:
                is_running = name in self.fleet.processes.running
                self.display.executors[name] = seen.get(name, "joining") if is_running else "killed"
