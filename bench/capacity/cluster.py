"""The capacity benchmark's setup: three nodes, one namespace, and that namespace's executors.

Executors run in child processes, called *drivers*, so that they do not slow the measuring process.
Each driver runs many executors, and on request reports how many have joined, how many have lost
their lease, and how many shards they own. Simulated executors send the kit's requests but run no
shards.
"""

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from bench.cli import create_round_folder
from tests.rig.cpu import cpu_s
from tests.rig.drivers import Driver
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.rig.simulated_executors import (
    ExecutorCounts,
    SimulatedExecutor,
    SimulatedGroup,
    count_executors,
)

NAMESPACE: Final = "fleet"
NAMESPACE_PATH: Final = f"/v1/namespaces/{NAMESPACE}"
TIMEOUT_S: Final = 180.0
POLL_INTERVAL_S: Final = 0.5
INITIAL_HOLD_S: Final = 600.0
"""The policy's delay before the first assignment. `allow_and_await_assignment` ends it early.

All executors must join before the first assignment. A later join would cause handoffs, which
simulated executors cannot perform.
"""


class CpuUse(NamedTuple):
    """The nodes' CPU use, in percent of one core."""

    leader_percent: float
    busier_follower_percent: float


@dataclass(slots=True)
class Cluster:
    """The running nodes, and the drivers that have been started so far."""

    folder: Path
    processes: Processes
    nodes: Nodes
    shard_count: int
    drivers: list[Driver] = field(default_factory=list)

    async def create_namespace(self, policy: Mapping[str, object]) -> None:
        """Create the namespace, whose shards stay unassigned at first."""
        policy = {**policy, "initial_hold_s": INITIAL_HOLD_S}
        namespace = {"kind": "fixed", "shard_count": self.shard_count, "policy": policy}
        await self.nodes.request_leader("PUT", NAMESPACE_PATH, namespace)

    async def change_policy(self, policy: Mapping[str, object]) -> None:
        """Change these fields of the namespace's policy."""
        await self.nodes.request_leader("PATCH", NAMESPACE_PATH, {"policy": policy})

    async def start_driver(self, module: str, settings: msgspec.Struct) -> None:
        """Start a driver: run `module` in a child process, and pass it `settings`."""
        name = f"driver-{len(self.drivers)}"
        self.drivers.append(await Driver.start(self.folder, self.processes, name, module, settings))

    async def start_simulated_executors(
        self, executor_count: int, join_spread_s: float, *, heartbeats_via_followers: bool = False
    ) -> None:
        """Start a driver of simulated executors, which join within `join_spread_s`."""
        nodes, driver_number = self.nodes, len(self.drivers)
        leader_url = nodes.api_urls[await nodes.wait_for_leader()]
        follower_urls = [url for url in nodes.urls if url != leader_url]
        group = SimulatedGroup(
            nodes.urls,
            NAMESPACE,
            executor_count,
            # Each executor connects from its own loopback address, counted up from this one.
            first_address=f"127.{driver_number + 1}.0.1",
            join_spread_s=join_spread_s,
            name_prefix=f"executor-{driver_number}",
            heartbeat_urls=follower_urls if heartbeats_via_followers else [],
            ca_file=nodes.ca_file,
            token=nodes.token or "",
        )
        await self.start_driver("tests.rig.simulated_executors", group)

    async def read_counts(self) -> ExecutorCounts:
        """Add up the counts of all drivers, and take the earliest of their lease renewal times."""
        reports = await asyncio.gather(
            *(driver.request_report(ExecutorCounts) for driver in self.drivers)
        )
        return ExecutorCounts(
            joined=sum(report.joined for report in reports),
            refused=sum(report.refused for report in reports),
            lost_lease=sum(report.lost_lease for report in reports),
            shards_owned=sum(report.shards_owned for report in reports),
            stops=sum(report.stops for report in reports),
            oldest_renewal_at=min(report.oldest_renewal_at for report in reports),
        )

    async def wait_for_counts(
        self, condition: Callable[[ExecutorCounts], bool], timeout_s: float = TIMEOUT_S
    ) -> None:
        """Wait until the counts meet the condition. Raises TimeoutError."""
        deadline = time.monotonic() + timeout_s
        while not condition(counts := await self.read_counts()):
            if time.monotonic() > deadline:
                raise TimeoutError(f"gave up after {timeout_s:g} s at {counts}")
            await asyncio.sleep(POLL_INTERVAL_S)

    async def wait_for_claim_window_to_close(self) -> None:
        """Wait until the new namespace's claim window closes. The API calls it `recovering`."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                response = await self.nodes.request_leader("GET", NAMESPACE_PATH)
                if not msgspec.json.decode(response)["recovering"]:
                    return
                await asyncio.sleep(POLL_INTERVAL_S)

    async def allow_and_await_assignment(
        self, local_executors: Sequence[SimulatedExecutor] = ()
    ) -> None:
        """End the delay of the first assignment, and wait until executors own every shard.

        `local_executors` run in this process, so the drivers' counts do not include their shards.
        """

        def are_all_assigned(counts: ExecutorCounts) -> bool:
            local_shards = count_executors(local_executors).shards_owned
            return counts.shards_owned + local_shards >= self.shard_count

        await self.change_policy({"initial_hold_s": 0.0})
        await self.wait_for_counts(are_all_assigned)

    async def fail_leader(self, failure: signal.Signals) -> tuple[float, int]:
        """Signal the leader, wait until every lease is renewed or lost, and restart the node.

        Returns the seconds of that wait, and the number of lost leases.
        """
        nodes = self.nodes
        lost_before = (await self.read_counts()).lost_lease
        leader = await nodes.wait_for_leader()
        os.kill(nodes.pid(leader), failure)
        failed_at = time.monotonic()
        # `oldest_renewal_at` is the time of the least recent renewal among the leases still valid.
        await self.wait_for_counts(lambda counts: counts.oldest_renewal_at > failed_at)
        failover_s = time.monotonic() - failed_at
        lost = (await self.read_counts()).lost_lease - lost_before
        await nodes.kill(leader)
        await nodes.start(leader)
        await nodes.wait_until_ready([leader])
        return failover_s, lost

    async def measure_cpu(self, window_s: float) -> CpuUse:
        """Measure the nodes' CPU use over the next `window_s`."""
        nodes = self.nodes
        leader = await nodes.wait_for_leader()
        cpu_before_s = {name: cpu_s([nodes.pid(name)]) for name in nodes.running}
        began_at = time.monotonic()
        await asyncio.sleep(window_s)
        elapsed_s = time.monotonic() - began_at
        percent_by_node = {
            name: 100.0 * (cpu_s([nodes.pid(name)]) - before_s) / elapsed_s
            for name, before_s in cpu_before_s.items()
        }
        leader_percent = percent_by_node.pop(leader)
        return CpuUse(leader_percent, busier_follower_percent=max(percent_by_node.values()))


@contextlib.asynccontextmanager
async def running_cluster(
    parent: Path,
    shard_count: int,
    policy: Mapping[str, object],
    *,
    limits: Mapping[str, int] | None = None,
    node_module: str = "coordinator",
) -> AsyncIterator[Cluster]:
    """Run three nodes as `python -m NODE_MODULE`, with a fixed namespace of unassigned shards.

    `limits` are the settings of the nodes' `[limits]` section.
    """
    folder = create_round_folder(parent)
    settings = "".join(f"{name} = {value}\n" for name, value in (limits or {}).items())
    async with Processes(folder) as processes:
        nodes = Nodes(
            folder, processes, extra_settings=f"[limits]\n{settings}", program=("-m", node_module)
        )
        try:
            await nodes.start_all()
            cluster = Cluster(folder, processes, nodes, shard_count)
            await cluster.create_namespace(policy)
            yield cluster
        finally:
            await nodes.close_connections()
