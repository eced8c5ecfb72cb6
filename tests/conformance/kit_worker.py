"""The Python kit, as the conformance check wants it."""

import asyncio
import os
import sys

from shard_coordinator import Executor

executor = Executor(namespace=os.environ["SHARDCTL_NAMESPACE"], name=os.environ["SHARD_EXECUTOR"])


@executor.task
async def run(shard):
    say(f"start {shard.key}")
    try:
        await asyncio.Future()
    finally:
        try:
            await asyncio.sleep(0.5)
        finally:
            say(f"stop {shard.key}")


def say(line):
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


async def main():
    async with executor:
        await executor.run_until_signalled()


if __name__ == "__main__":
    asyncio.run(main())
