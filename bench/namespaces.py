"""Creates the namespace that a benchmark measures, and waits for its simulated executors.

Simulated executors send the kit's requests but run no shards.
"""

import asyncio
import time
from collections.abc import Mapping, Sequence
from typing import Final

from coordinator.core.model.policy import Policy
from tests.rig.nodes import Nodes
from tests.rig.simulated_executors import Group, SimulatedExecutor, count, simulate

NAMESPACE: Final = "bench"
PATH: Final = f"/v1/namespaces/{NAMESPACE}"
SHORT_LEASE: Final = {"lease_ttl_s": 1.0, "heartbeat_interval_s": 0.3}
"""A new namespace assigns nothing for one lease, so it is created with a short one."""
DEFAULT_LEASE: Final = {name: getattr(Policy(), name) for name in SHORT_LEASE}
LONG_LEASE: Final = {"lease_ttl_s": 600.0, "heartbeat_interval_s": 60.0}
"""Long enough that no lease expires in a benchmark whose executors send no regular heartbeats."""
TIMEOUT_S: Final = 300.0
POLL_S: Final = 0.01


class LeaseLostError(RuntimeError):
    """An executor that was still running lost its lease."""


async def create_namespace(
    nodes: Nodes, shard_count: int | None, timing: Mapping[str, float] = DEFAULT_LEASE
) -> None:
    """Create a fixed namespace, or an open one if `shard_count` is None.

    `timing` holds the policy's lease settings. The balancer plans but moves nothing, so that every
    move is caused by the benchmark.
    """
    kind = (
        {"kind": "open"} if shard_count is None else {"kind": "fixed", "shard_count": shard_count}
    )
    policy = {"initial_hold_s": 1.0, "max_shards": 1_000_000, "balancer": {"mode": "dry_run"}}
    await nodes.request_leader("PUT", PATH, {**kind, "policy": policy | SHORT_LEASE})
    await nodes.request_leader("PATCH", PATH, {"policy": timing})


async def wait_until_assigned(executors: Sequence[SimulatedExecutor], shard_count: int) -> float:
    """Wait until these executors have all joined, and together own `shard_count` shards.

    Return the seconds waited. Raises LeaseLostError if one of them loses its lease.
    """
    began = time.monotonic()
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            counts = count(executors)
            if counts.lost:
                raise LeaseLostError(f"{counts.lost} running executors lost their leases")
            if (counts.joined, counts.shards) == (len(executors), shard_count):
                return time.monotonic() - began
            await asyncio.sleep(POLL_S)


async def create_idle_executors(
    nodes: Nodes, executor_count: int, shards_each: int
) -> list[SimulatedExecutor]:
    """Create the namespace, and return executors that own its shards but send no more requests.

    They keep their shards under the long lease, and the caller can still call their `heartbeat`.
    """
    shard_count = executor_count * shards_each
    await create_namespace(nodes, shard_count, LONG_LEASE)
    async with simulate(Group(nodes.urls, NAMESPACE, executor_count, join_s=0.0)) as executors:
        await wait_until_assigned(executors, shard_count)
    # Leaving `simulate` stopped their heartbeat and poll loops without telling the coordinator.
    return executors
