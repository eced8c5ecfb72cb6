"""An executor process for system tests, which check that a former owner can no longer write.

Its shards write continuously to a *fencing store*: a database that the workers share, and that
refuses a write with an outdated epoch.

Run `python -m tests.system.worker JSON` with the fields of `WorkerSettings`. As in real work, time
(`pause_s`) passes between the `may_act` check and the write, so a process paused there resumes with
a stale write. Events are logged to the file `events_file`, one per line.
"""

import asyncio
import contextvars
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
    """The path of the fencing store's database."""
    events_file: str
    pause_s: float = 0.02
    lock_dir: str | None = None
    """The folder for the lock file with which a restarted worker proves its predecessor dead."""
    poison_file: str = ""
    """A file listing the shards whose start crashes this process."""

    def command(self) -> list[str]:
        """Return the command line that runs a worker with these settings."""
        return [sys.executable, "-m", "tests.system.worker", msgspec.json.encode(self).decode()]


class Writers:
    """This process's shards, each with a writer task."""

    def __init__(self, settings: WorkerSettings, store: FencingStore) -> None:
        self._settings = settings
        self._store = store
        self._writer_tasks: dict[str, asyncio.Task[None]] = {}

    def log(self, event: str) -> None:
        with Path(self._settings.events_file).open("a", encoding="utf-8") as file:
            file.write(f"{time.monotonic():.6f} {event}\n")

    async def start(self, shard: Shard) -> None:
        self.log(f"start {shard.key}")
        if shard.key in self._poison_keys():
            os._exit(1)
        # In the run's context, the kit could stop the task before its stale write.
        writer = asyncio.create_task(self._write_forever(shard), context=contextvars.Context())
        self._writer_tasks[shard.key] = writer

    def _poison_keys(self) -> list[str]:
        path = self._settings.poison_file
        return Path(path).read_text().split() if path else []

    async def stop(self, shard: Shard) -> None:
        self.log(f"stop {shard.key}")
        task = self._writer_tasks.pop(shard.key)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    async def _write_forever(self, shard: Shard) -> None:
        while True:
            is_allowed = shard.may_act()
            await asyncio.sleep(self._settings.pause_s)
            if is_allowed:
                try:
                    self._store.write(shard, self._settings.name)
                except FencedOut:
                    self.log(f"fenced {shard.key}")


async def run(settings: WorkerSettings) -> None:
    with FencingStore(Path(settings.store)) as store:
        writers = Writers(settings, store)
        async with Executor(
            settings.urls,
            namespace=settings.namespace,
            name=settings.name,
            host=settings.name,
            lock_dir=settings.lock_dir,
            on_start=writers.start,
            on_stop=writers.stop,
            on_lease=lambda state: writers.log(f"lease {state.value}"),
        ) as executor:
            await executor.run_until_signalled()


if __name__ == "__main__":
    asyncio.run(run(msgspec.json.decode(sys.argv[1], type=WorkerSettings)))
