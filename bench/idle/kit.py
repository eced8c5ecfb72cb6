"""Runs executors built on the client kit in one process: `python -m bench.idle.kit FILE`.

Answers each line on stdin with its `Counts` as a JSON line.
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

UTILIZATION: Final = 0.5
NOISE: Final = 0.5
"""Each shard's load varies by up to this fraction between samples."""
JOIN_S: Final = 8.0
"""Joins are spread over this time, and with them the heartbeats."""
JOIN_TIMEOUT_S: Final = 120.0


class Part(msgspec.Struct, frozen=True):
    """The executors of one process."""

    urls: list[str]
    namespace: str
    names: list[str]
    shards_each: int


class Counts(msgspec.Struct):
    """What the executors have seen."""

    running: int = 0
    stops: int = 0


def _executor(part: Part, name: str, counts: Counts) -> Executor:
    rng, keys = random.Random(name), set[str]()
    mean = UTILIZATION / part.shards_each

    async def start(shard: Shard) -> None:
        keys.add(shard.key)
        counts.running += 1

    async def stop(shard: Shard) -> None:
        keys.discard(shard.key)
        counts.running -= 1
        counts.stops += 1

    async def loads() -> dict[str, float]:
        return {key: mean * (1.0 + NOISE * (2.0 * rng.random() - 1.0)) for key in keys}

    return Executor(
        part.urls,
        namespace=part.namespace,
        name=name,
        host=f"host-{name}",
        address=f"{name}:7933",
        capacity=1.0,
        on_start=start,
        on_stop=stop,
        loads=loads,
        join_timeout_s=JOIN_TIMEOUT_S,
    )


async def run(part: Part) -> None:
    """Join, then print the counts for each line on stdin until it closes."""
    gc.disable()  # a real executor does not scan the objects of hundreds of others
    counts = Counts()
    async with AsyncExitStack() as stack:

        async def join(number: int, name: str) -> None:
            await asyncio.sleep(JOIN_S * number / len(part.names))
            await stack.enter_async_context(_executor(part, name, counts))

        await asyncio.gather(*map(join, range(len(part.names)), part.names))
        while await asyncio.to_thread(sys.stdin.readline):
            print(msgspec.json.encode(counts).decode(), flush=True)


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING)
    uvloop.run(run(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Part)))
