"""Creates the namespace that a benchmark measures, and waits until its shards are assigned.

Its executors are simulated: they send the kit's requests but run no shards.
"""

import asyncio
import time
from collections.abc import Mapping, Sequence
from typing import Final

from coordinator.core.model.policy import Policy
from tests.rig.nodes import Nodes
from tests.rig.simulated_executors import (
    SimulatedExecutor,
    SimulatedGroup,
    count_executors,
    running_simulated_group,
)

NAMESPACE: Final = "bench"
NAMESPACE_PATH: Final = f"/v1/namespaces/{NAMESPACE}"
SHORT_LEASE: Final = {"lease_ttl_s": 1.0, "heartbeat_interval_s": 0.3}
DEFAULT_LEASE: Final = {
    "lease_ttl_s": Policy().lease_ttl_s,
    "heartbeat_interval_s": Policy().heartbeat_interval_s,
}
LONG_LEASE: Final = {"lease_ttl_s": 600.0, "heartbeat_interval_s": 60.0}
"""Long enough that no lease expires in a benchmark whose executors send no regular heartbeats."""
TIMEOUT_S: Final = 300.0
POLL_INTERVAL_S: Final = 0.01


class LeaseLostError(RuntimeError):
    """An executor that was still running lost its lease."""


async def create_namespace(
    nodes: Nodes, shard_count: int | None, policy: Mapping[str, float] = DEFAULT_LEASE
) -> None:
    """Create a fixed namespace, or an open one if `shard_count` is None, and apply `policy`."""
    kind = (
        {"kind": "open"} if shard_count is None else {"kind": "fixed", "shard_count": shard_count}
    )
    policy_at_creation = {
        "initial_hold_s": 1.0,  # the wait for more executors before the first assignment
        "max_shards": 1_000_000,
        "balancer": {"mode": "dry_run"},  # it still plans, but only the benchmark causes moves
        # A new namespace assigns nothing during its claim window, which lasts for one lease. To
        # shorten that wait, it is created with a short lease and gets `policy` afterwards.
        **SHORT_LEASE,
    }
    await nodes.request_leader("PUT", NAMESPACE_PATH, {**kind, "policy": policy_at_creation})
    await nodes.request_leader("PATCH", NAMESPACE_PATH, {"policy": policy})


async def wait_until_assigned(executors: Sequence[SimulatedExecutor], shard_count: int) -> float:
    """Wait until these executors have all joined, and together own `shard_count` shards.

    Return the seconds waited. Raises LeaseLostError if one of them loses its lease.
    """
    began_at = time.monotonic()
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            counts = count_executors(executors)
            if counts.lost_lease:
                raise LeaseLostError(f"{counts.lost_lease} running executors lost their leases")
            if counts.joined == len(executors) and counts.shards_owned == shard_count:
                return time.monotonic() - began_at
            await asyncio.sleep(POLL_INTERVAL_S)


async def create_idle_executors(
    nodes: Nodes, executor_count: int, shards_each: int
) -> list[SimulatedExecutor]:
    """Create the namespace, and return executors that own its shards but send no more requests.

    They keep their shards under the long lease. Each call of an executor's `heartbeat` method still
    sends one heartbeat.
    """
    shard_count = executor_count * shards_each
    await create_namespace(nodes, shard_count, LONG_LEASE)
    group = SimulatedGroup(nodes.urls, NAMESPACE, executor_count, join_spread_s=0.0)
    async with running_simulated_group(group) as executors:
        await wait_until_assigned(executors, shard_count)
    # Leaving the context stopped their heartbeat and poll loops without telling the coordinator.
    return executors
