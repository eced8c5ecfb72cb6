"""An executor process whose behaviour a test can change while it runs.

Run `python -m tests.system.faults.executor FILE OPTIONS`. FILE holds a `Behaviour`, and OPTIONS are
the arguments of `Executor`, both in JSON.
"""

import asyncio
import json
import sys
import time
from pathlib import Path

import msgspec

from shard_coordinator import Executor, Shard
from shard_coordinator.executor.shards.lookups import ShardLookups


class Behaviour(msgspec.Struct, frozen=True):
    """What the executor's callbacks do."""

    loads: dict[str, float] = {}
    has_task: bool = False
    """Whether it runs a task instead of the start and stop callbacks. This is read only once."""
    has_job: bool = False
    """Likewise for a daily job with a timeout."""
    failing_jobs: list[str] = []
    hanging_work: list[str] = []
    """The shards whose job or block hangs. It is reported as 15 minutes older than it is."""
    failing_tasks: list[str] = []
    failing_starts: list[str] = []
    hanging_starts: list[str] = []
    is_healthy: bool | None = None
    """What its health check finds. Whether it has one is read only once."""
    has_failing_stops: bool = False
    has_hanging_stops: bool = False


async def run(path: Path, options: dict) -> None:
    def behaviour():
        return msgspec.json.decode(path.read_bytes(), type=Behaviour)

    def sync(shard: Shard):
        while shard.key in behaviour().hanging_work:
            time.sleep(0.5)
        if shard.key in behaviour().failing_jobs:
            raise PermissionError("the token was revoked")

    async def work(shard: Shard):
        if shard.key in behaviour().hanging_work:
            with shard.in_use():
                await asyncio.Event().wait()
        while shard.key not in behaviour().failing_tasks:  # noqa: ASYNC110 - polls a file
            await asyncio.sleep(0.5)
        raise ConnectionError("the database is down")

    async def start(shard: Shard):
        while shard.key in behaviour().hanging_starts:  # noqa: ASYNC110 - polls a file
            await asyncio.sleep(0.2)
        if shard.key in behaviour().failing_starts:
            raise ConnectionError("the tenant's database refuses connections")

    async def stop(_shard: Shard):
        while behaviour().has_hanging_stops:  # noqa: ASYNC110 - polls a file
            await asyncio.sleep(0.2)
        if behaviour().has_failing_stops:
            raise OSError("the disk is full")

    def loads():
        return behaviour().loads

    def check_health():
        if not behaviour().is_healthy:
            raise OSError("the volume is read-only")

    if behaviour().is_healthy is not None:
        options["health"] = check_health
    if behaviour().hanging_work:
        ages = ShardLookups.work_ages
        ShardLookups.work_ages = lambda lookups, now: ages(lookups, now + 900)
    if behaviour().has_job:
        executor = Executor(loads=loads, **options)
        executor.job(every=86_400, timeout_s=5)(sync)
    elif behaviour().has_task:
        executor = Executor(loads=loads, **options)
        executor.task(work)
    else:
        executor = Executor(on_start=start, on_stop=stop, loads=loads, **options)
    async with executor:
        await executor.run_until_signalled()


if __name__ == "__main__":
    asyncio.run(run(Path(sys.argv[1]), json.loads(sys.argv[2])))
