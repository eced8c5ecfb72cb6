"""An executor process whose behaviour a test can change while it runs.

Run `python -m tests.system.faults.executor FILE OPTIONS`. FILE holds a `Behaviour`, and OPTIONS are
the arguments of `Executor`, both in JSON.
"""

import asyncio
import json
import sys
from pathlib import Path

import msgspec

from shard_coordinator import Executor, Shard


class Behaviour(msgspec.Struct, frozen=True):
    """What the executor's callbacks do."""

    loads: dict[str, float] = {}
    has_task: bool = False
    """Whether it runs a task instead of the start and stop callbacks. This is read only once."""
    failing_tasks: list[str] = []
    failing_starts: list[str] = []
    hanging_starts: list[str] = []
    has_failing_stops: bool = False
    has_hanging_stops: bool = False


async def run(path: Path, options: dict) -> None:
    def behaviour():
        return msgspec.json.decode(path.read_bytes(), type=Behaviour)

    async def work(shard: Shard):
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

    if behaviour().has_task:
        executor = Executor(loads=loads, **options)
        executor.task(work)
    else:
        executor = Executor(on_start=start, on_stop=stop, loads=loads, **options)
    async with executor:
        await executor.run_until_signalled()


if __name__ == "__main__":
    asyncio.run(run(Path(sys.argv[1]), json.loads(sys.argv[2])))
