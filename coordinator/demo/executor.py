"""A demo executor process that runs shards, reports real loads and records its activity.

Its only argument is `Options` as JSON. Exits on SIGTERM or when the
coordinator tells it to.
"""

import asyncio
import logging
import sys
from pathlib import Path

import msgspec

from coordinator.demo.ownership import Activity
from coordinator.demo.records import RecordWriter
from coordinator.demo.workload import CAPACITY, Workload, read_series
from shard_coordinator import Executor, Shard
from shard_coordinator._support.clock import lease_now_s

POLL_S = 0.1
"""The interval between load and lease checks: a tenth of a replayed hour."""
STOP_S = 0.01
"""The simulated time to flush a shard when it stops."""


class Options(msgspec.Struct, frozen=True):
    """The settings of this process."""

    name: str
    host: str
    urls: list[str]
    namespace: str
    records_file: str
    began_at: float
    lock_dir: str | None = None


class ShardRecorder:
    """Tracks this process's shards, sets their loads and records their activity."""

    def __init__(self, workload: Workload, writer: RecordWriter[Activity]) -> None:
        self._workload = workload
        self._writer = writer
        self._running: dict[str, tuple[Shard, str]] = {}
        self._recorded_epochs: dict[str, int] = {}
        self._hour = -1
        self.executor: Executor | None = None

    async def start(self, shard: Shard) -> None:
        """Record the start before doing any work on the shard."""
        incarnation = self._incarnation()
        self._running[shard.key] = (shard, incarnation)
        self._recorded_epochs[shard.key] = shard.epoch
        self._writer.write(self._activity("start", shard, incarnation))
        shard.set_load(self._workload.load(shard.key, self._workload.hour_at(lease_now_s())))

    async def stop(self, shard: Shard) -> None:
        """Stop the shard. It counts as running until the stop completes."""
        _, incarnation = self._running.pop(shard.key)
        await asyncio.sleep(STOP_S)
        self._writer.write(self._activity("stop", shard, incarnation))

    async def poll(self) -> None:
        """Update the hourly loads and record the lease deadline until cancelled."""
        while True:
            now = lease_now_s()
            hour = self._workload.hour_at(now)
            for shard, _ in self._running.values():
                if hour != self._hour:
                    shard.set_load(self._workload.load(shard.key, hour))
            self._hour = hour
            self._writer.write(*self._leases())
            await asyncio.sleep(POLL_S)

    def _leases(self) -> list[Activity]:
        result: list[Activity] = []
        for key, (shard, incarnation) in self._running.items():
            if self._recorded_epochs[key] != shard.epoch:
                self._recorded_epochs[key] = shard.epoch
                result.append(self._activity("epoch", shard, incarnation))
        if self._running:
            shard, incarnation = next(iter(self._running.values()))
            result.append(self._activity("lease", shard, incarnation))
        return result

    def _activity(self, kind: str, shard: Shard, incarnation: str) -> Activity:
        now = lease_now_s()
        return msgspec.convert(
            {
                "kind": kind,
                "at": now,
                "executor": "" if self.executor is None else self.executor.name,
                "incarnation": incarnation,
                "key": shard.key,
                "epoch": shard.epoch,
                "until": now + shard.lease_left_s,
            },
            Activity,
        )

    def _incarnation(self) -> str:
        return "" if self.executor is None else self.executor.incarnation


async def run(options: Options) -> None:
    """Run the executor until it is signalled."""
    workload = Workload(read_series(), options.began_at)
    with RecordWriter[Activity](Path(options.records_file)) as writer:
        recorder = ShardRecorder(workload, writer)
        executor = Executor(
            options.urls,
            namespace=options.namespace,
            name=options.name,
            host=options.host,
            address=f"{options.host}:7933",
            capacity=CAPACITY,
            lock_dir=options.lock_dir,
            on_start=recorder.start,
            on_stop=recorder.stop,
        )
        recorder.executor = executor
        async with executor:
            polling = asyncio.create_task(recorder.poll())
            await executor.run_until_signalled()
            polling.cancel()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    asyncio.run(run(msgspec.json.decode(sys.argv[1], type=Options)))
