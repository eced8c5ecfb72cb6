"""A worker whose shards start and stop at once. It prints how many it runs, from its join on.

It runs on the kit of another commit too. The arguments are `ENDPOINTS NAMESPACE NAME [KEY...]`.
"""

import asyncio
import sys
from typing import Any

from shard_coordinator import Executor, Shard

running: set[str] = set()


async def start(shard: Shard) -> None:
    running.add(shard.key)
    print(len(running), flush=True)


async def stop(shard: Shard) -> None:
    running.discard(shard.key)
    print(len(running), flush=True)


async def serve(shard: Shard) -> None:
    await start(shard)
    try:
        await asyncio.Event().wait()
    finally:
        await stop(shard)


async def main(endpoints: str, namespace: str, name: str, *keys: str) -> None:
    options: dict[str, Any] = {"keys": keys} if keys else {}
    executor = Executor(endpoints.split(","), namespace=namespace, name=name, host=name, **options)
    executor.task(serve)
    async with executor:
        print(len(running), flush=True)
        await executor.run_until_signalled()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
