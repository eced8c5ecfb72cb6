"""The capacity benchmark's setup: three nodes, one namespace, and that namespace's executors.

Executors run in child processes, called drivers. Each driver runs many, and reports their `Counts`
on request: how many have `joined`, were `refused` by a full cluster or have `lost` a lease, and how
many `shards` they own. Simulated executors send the kit's requests but run no shards.
"""

import asyncio
import contextlib
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec

from tests.rig.cpu import cpu_s
from tests.rig.drivers import Driver
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.rig.simulated_executors import Counts, Group

NAMESPACE: Final = "fleet"
PATH: Final = f"/v1/namespaces/{NAMESPACE}"
TIMEOUT_S: Final = 180.0
POLL_S: Final = 0.5
INITIAL_HOLD_S: Final = 600.0
"""The policy setting that delays the first assignment, here until `Cluster.assign_shards`.

All executors must join before that, because simulated executors cannot hand off shards.
"""


@dataclass(slots=True)
class Cluster:
    """A running cluster. Each driver answers a query with its `Counts`."""

    folder: Path
    processes: Processes
    nodes: Nodes
    shard_count: int
    drivers: list[Driver] = field(default_factory=list)

    async def set_policy(self, policy: Mapping[str, object]) -> None:
        """Change these fields of the namespace's policy."""
        await self.nodes.request_leader("PATCH", PATH, {"policy": policy})

    async def start_driver(self, module: str, settings: msgspec.Struct) -> None:
        """Start a driver: run `module` in a child process, and pass it `settings`."""
        name = f"driver-{len(self.drivers)}"
        self.drivers.append(await Driver.start(self.folder, self.processes, name, module, settings))

    async def start_simulated_group(
        self, executor_count: int, join_s: float, *, via_followers: bool = False
    ) -> None:
        """Start a driver of simulated executors, which join within `join_s`."""
        nodes, driver_number = self.nodes, len(self.drivers)
        leader_url = nodes.api_urls[await nodes.wait_for_leader()]
        group = Group(
            nodes.urls,
            NAMESPACE,
            executor_count,
            # Each executor connects from its own loopback address, counted up from this one.
            source=f"127.{driver_number + 1}.0.1",
            join_s=join_s,
            prefix=f"executor-{driver_number}",
            heartbeat_urls=[url for url in nodes.urls if via_followers and url != leader_url],
        )
        await self.start_driver("tests.rig.simulated_executors", group)

    async def read_counts(self) -> Counts:
        """Add up the counts of all drivers. `renewed_at` is the oldest renewal of a valid lease."""
        groups = await asyncio.gather(*(driver.query(Counts) for driver in self.drivers))
        return Counts(
            joined=sum(group.joined for group in groups),
            refused=sum(group.refused for group in groups),
            lost=sum(group.lost for group in groups),
            shards=sum(group.shards for group in groups),
            renewed_at=min(group.renewed_at for group in groups),
        )

    async def wait_until(
        self, condition: Callable[[Counts], bool], timeout_s: float = TIMEOUT_S
    ) -> None:
        """Wait until the counts meet the condition. Raises TimeoutError."""
        deadline = time.monotonic() + timeout_s
        while not condition(counts := await self.read_counts()):
            if time.monotonic() > deadline:
                raise TimeoutError(f"gave up after {timeout_s:g} s at {counts}")
            await asyncio.sleep(POLL_S)

    async def wait_for_claim_window_to_close(self) -> None:
        """Wait until the new namespace's claim window closes. The API calls it `recovering`."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                if not msgspec.json.decode(await self.nodes.request_leader("GET", PATH))[
                    "recovering"
                ]:
                    return
                await asyncio.sleep(POLL_S)

    async def assign_shards(self, shards_outside_drivers: Callable[[], int] = lambda: 0) -> None:
        """End the delay of the first assignment, and wait until executors have every shard."""
        await self.set_policy({"initial_hold_s": 0.0})
        await self.wait_until(
            lambda counts: counts.shards + shards_outside_drivers() >= self.shard_count
        )

    async def cpu_percent(self, seconds: float) -> tuple[float, float]:
        """Return the CPU use of the leader and of the busier follower, in percent of a core."""
        nodes, leader = self.nodes, await self.nodes.wait_for_leader()
        before_s = {name: cpu_s([nodes.pid(name)]) for name in nodes.running}
        began_at = time.monotonic()
        await asyncio.sleep(seconds)
        scale = 100.0 / (time.monotonic() - began_at)
        percent = {name: scale * (cpu_s([nodes.pid(name)]) - before_s[name]) for name in before_s}
        return percent.pop(leader), max(percent.values())


@contextlib.asynccontextmanager
async def running_cluster(
    parent: Path,
    shard_count: int,
    policy: Mapping[str, object],
    *,
    limits: Mapping[str, int] | None = None,
    node_module: str = "coordinator",
) -> AsyncIterator[Cluster]:
    """Run three nodes as `python -m NODE_MODULE`. Shards stay unassigned until `assign_shards`."""
    folder = Path(tempfile.mkdtemp(dir=parent))
    settings = "".join(f"{name} = {value}\n" for name, value in (limits or {}).items())
    async with Processes(folder) as processes:
        nodes = Nodes(
            folder, processes, extra_settings=f"[limits]\n{settings}", program=("-m", node_module)
        )
        try:
            await nodes.start_all()
            policy = {**policy, "initial_hold_s": INITIAL_HOLD_S}
            namespace = {"kind": "fixed", "shard_count": shard_count, "policy": policy}
            await nodes.request_leader("PUT", PATH, namespace)
            yield Cluster(folder, processes, nodes, shard_count)
        finally:
            await nodes.close_connections()
