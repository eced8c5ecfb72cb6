"""A child process of the capacity benchmark that runs many real executors, built on the kit.

It is started as `python -m bench.capacity.kit_driver FILE`, where FILE holds a `KitGroup` in JSON.
For each line on stdin, it prints a line of JSON with the number of executors that have joined, the
shards that they run, and the shards that they have stopped.
"""

import asyncio
import gc
import logging
import random
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

import msgspec
import uvloop

from shard_coordinator import Executor, Shard
from tests.rig.simulated_executors import ExecutorCounts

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
    )


async def run(group: KitGroup) -> None:
    """Join, then print the counts for each line on stdin until it closes."""
    gc.disable()  # collections over hundreds of executors would pause each one unrealistically
    counts = ExecutorCounts()
    async with AsyncExitStack() as stack:

        async def join(number: int, name: str) -> None:
            await asyncio.sleep(group.join_spread_s * number / len(group.names))
            await stack.enter_async_context(_make_executor(group, name, counts))
            counts.joined += 1

        await asyncio.gather(*(join(number, name) for number, name in enumerate(group.names)))
        while await asyncio.to_thread(sys.stdin.readline):
            print(msgspec.json.encode(counts).decode(), flush=True)


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING)
    uvloop.run(run(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=KitGroup)))
