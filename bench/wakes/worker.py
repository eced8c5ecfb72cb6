"""A process with several executors, which prints their starts and lost leases as lines of JSON.

Run `python -m bench.wakes.worker ENDPOINTS NAME...`.
"""

import asyncio
import sys
import time
from contextlib import AsyncExitStack
from typing import Final

import msgspec
import uvloop

from bench.namespaces import NAMESPACE
from shard_coordinator import Executor, LeaseState, Shard

START_S: Final = 0.02
"""How long a start waits, as for a database."""
REPORT_S: Final = 0.1


class Report(msgspec.Struct):
    """What has happened since the last line. The first line follows the last join."""

    started_at: dict[str, float] = {}
    """By key, the Unix time at which its start returned."""
    lost_leases: int = 0


async def run(endpoints: str, names: list[str]) -> None:
    report = Report()

    async def start(shard: Shard) -> None:
        await asyncio.sleep(START_S)
        report.started_at.setdefault(shard.key, time.time())

    async def stop(_shard: Shard) -> None:
        pass

    def count_loss(state: LeaseState) -> None:
        report.lost_leases += state is LeaseState.LOST

    async with AsyncExitStack() as stack:
        for name in names:
            executor = Executor(
                endpoints,
                namespace=NAMESPACE,
                name=name,
                on_start=start,
                on_stop=stop,
                on_lease=count_loss,
                lock_dir=None,
            )
            await stack.enter_async_context(executor)
        while True:
            print(msgspec.json.encode(report).decode(), flush=True)
            report = Report()
            await asyncio.sleep(REPORT_S)


if __name__ == "__main__":
    uvloop.run(run(sys.argv[1], sys.argv[2:]))
