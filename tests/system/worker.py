"""An executor whose shards write continuously to a fencing store.

Run `python -m tests.system.worker JSON` with the fields of `WorkerSettings`. As in real work, time
(`pause_s`) passes between the `may_act` check and the write, so a process paused there resumes with
a stale write. Events are logged to the file `events_file`, one per line.
"""

import asyncio
import os
import sys
import time
from pathlib import Path

import msgspec

from shard_coordinator import Executor, Shard
from shard_coordinator.errors import FencedOut
from tests.fencing_store import FencingStore


class WorkerSettings(msgspec.Struct, frozen=True):
    """The settings of a worker process."""

    name: str
    urls: list[str]
    namespace: str
    store: str
    events_file: str
    pause_s: float = 0.02
    lock_dir: str | None = None
    poison: str = ""
    """A file listing the shards whose start crashes this process."""


class Writers:
    """This process's shards, each with a writer task."""

    def __init__(self, task: WorkerSettings, store: FencingStore) -> None:
        self._task = task
        self._store = store
        self._working: dict[str, asyncio.Task[None]] = {}

    def log(self, event: str) -> None:
        with Path(self._task.events_file).open("a", encoding="utf-8") as file:
            file.write(f"{time.monotonic():.6f} {event}\n")

    async def start(self, shard: Shard) -> None:
        self.log(f"start {shard.key}")
        if shard.key in self._poison():
            os._exit(1)
        self._working[shard.key] = asyncio.create_task(self._work(shard))

    def _poison(self) -> list[str]:
        return Path(self._task.poison).read_text().split() if self._task.poison else []

    async def stop(self, shard: Shard) -> None:
        self.log(f"stop {shard.key}")
        working = self._working.pop(shard.key)
        working.cancel()
        await asyncio.gather(working, return_exceptions=True)

    async def _work(self, shard: Shard) -> None:
        while True:
            is_allowed = shard.may_act()
            await asyncio.sleep(self._task.pause_s)
            if is_allowed:
                try:
                    self._store.write(shard, self._task.name)
                except FencedOut:
                    self.log(f"fenced {shard.key}")


async def run(task: WorkerSettings) -> None:
    with FencingStore(Path(task.store)) as store:
        writers = Writers(task, store)
        async with Executor(
            task.urls,
            namespace=task.namespace,
            name=task.name,
            host=task.name,
            lock_dir=task.lock_dir,
            on_start=writers.start,
            on_stop=writers.stop,
            on_lease=lambda state: writers.log(f"lease {state.value}"),
        ) as executor:
            await executor.run_until_signalled()


if __name__ == "__main__":
    asyncio.run(run(msgspec.json.decode(sys.argv[1], type=WorkerSettings)))
