"""A child process of the benchmarks that runs many real executors, built on the kit.

It is started as `python -m bench.capacity.kit_driver FILE`, where FILE holds a `KitGroup` in JSON.
For each line on stdin, it prints its `ExecutorCounts` as a line of JSON.
"""

import asyncio
import gc
import logging
import random
import ssl
import sys
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

import msgspec
import uvloop

from shard_coordinator import Executor, LeaseState, Shard
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.ownership.lease import CLOCK_ERROR
from tests.rig.simulated_executors import NEVER, ExecutorCounts

UTILIZATION: Final = 0.5
"""The mean load that each executor reports, as a fraction of its capacity."""
LOAD_NOISE: Final = 0.5
"""Each shard's load varies by up to this fraction between samples."""
JOIN_TIMEOUT_S: Final = 120.0


class KitGroup(msgspec.Struct, frozen=True):
    """The settings of the executors that one process runs."""

    urls: list[str]
    namespace: str
    names: list[str]
    shards_each: int
    join_spread_s: float
    """The executors join evenly over this time, so that their heartbeats do not coincide."""
    ca_file: str | None = None
    token_file: str | None = None


def _make_executor(group: KitGroup, name: str, counts: ExecutorCounts) -> Executor:
    rng = random.Random(name)
    running_keys: set[str] = set()
    mean_load = UTILIZATION / group.shards_each

    async def start(shard: Shard) -> None:
        running_keys.add(shard.key)
        counts.shards_owned += 1

    async def stop(shard: Shard) -> None:
        running_keys.discard(shard.key)
        counts.shards_owned -= 1
        counts.stops += 1

    async def loads() -> dict[str, float]:
        return {
            key: mean_load * (1.0 + LOAD_NOISE * rng.uniform(-1.0, 1.0)) for key in running_keys
        }

    def count_loss(state: LeaseState) -> None:
        counts.lost_lease += state is LeaseState.LOST

    return Executor(
        group.urls,
        namespace=group.namespace,
        name=name,
        host=f"host-{name}",
        address=f"{name}:7933",  # nothing connects to it
        capacity=1.0,
        on_start=start,
        on_stop=stop,
        loads=loads,
        join_timeout_s=JOIN_TIMEOUT_S,
        on_lease=count_loss,
        tls=ssl.create_default_context(cafile=group.ca_file) if group.ca_file else None,
        token_file=group.token_file,
    )


def _renewed_at(executor: Executor) -> float:
    """Return the monotonic time at which the heartbeat of the current lease was sent."""
    lease = executor._components.runner.lease
    if lease.is_closed or not lease.ttl_s:
        return NEVER
    age_s = lease_now_s() - lease.act_until + lease.ttl_s * (1.0 - CLOCK_ERROR)
    return time.monotonic() - age_s


async def run(group: KitGroup) -> None:
    """Join, then print the counts for each line on stdin until it closes."""
    gc.disable()  # collections over hundreds of executors would pause each one unrealistically
    counts = ExecutorCounts()
    executors: list[Executor] = []
    async with AsyncExitStack() as stack:

        async def join(number: int, name: str) -> None:
            await asyncio.sleep(group.join_spread_s * number / len(group.names))
            executors.append(await stack.enter_async_context(_make_executor(group, name, counts)))
            counts.joined += 1

        await asyncio.gather(*(join(number, name) for number, name in enumerate(group.names)))
        while await asyncio.to_thread(sys.stdin.readline):
            counts.oldest_renewal_at = min(map(_renewed_at, executors), default=NEVER)
            print(msgspec.json.encode(counts).decode(), flush=True)


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING)
    uvloop.run(run(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=KitGroup)))
