"""Workers with `memory_limit` on a `LocalCluster`, whose processes' sizes are simulated.

The kit and the leader are real. Like CPython, a simulated process keeps the memory that its tenants
have freed, and uses it again. Nothing is killed: tests compare `peak_ratio` with 1.
"""

import asyncio
import contextlib
import contextvars

from shard_coordinator.executor.session import memory_monitor
from shard_coordinator.testing import LocalCluster

MIB = 2**20
BASE = 40 * MIB  # of a process without tenants
_process = contextvars.ContextVar("process")


class Process:
    def __init__(self):
        self.tenants = {}  # their sizes, by key
        self.other = 0  # memory that belongs to no tenant, and is returned when it is freed
        self.heap = self.peak = 0
        self.executor = self.task = None
        self.must_leave = asyncio.Event()

    def grow(self, key, size):
        self.tenants[key] = self.tenants.get(key, 0) + size
        self.heap = max(self.heap, sum(self.tenants.values()))

    def size(self):
        size = round(BASE + self.heap + self.other)
        self.peak = max(self.peak, size)
        return size


class Fleet:
    """A tenant begins to load `loads_after_s` after its start, and takes `loads_in_s` for that."""

    def __init__(self, cluster, limit, size_of, *, loads_after_s=0.2, loads_in_s=0.0):
        self.cluster, self.limit, self.size_of = cluster, limit, size_of
        self.loads_after_s, self.loads_in_s, self.stops_in_s = loads_after_s, loads_in_s, 0.0
        self.processes, self.ended = {}, []
        self.starts, self.stops = [], []

    async def start(self, name, *, prepare=lambda _process: None, **options):
        """Start a worker. `prepare` is called with its `Process` before that joins."""
        process, loads = Process(), {}

        async def load(key):
            await asyncio.sleep(self.loads_after_s)
            steps = max(1, round(self.loads_in_s))
            for _ in range(steps):
                process.grow(key, self.size_of(key) / steps)
                await asyncio.sleep(1)

        async def start(shard):
            self.starts.append(shard.key)
            loads[shard.key] = asyncio.create_task(load(shard.key))

        async def stop(shard):
            self.stops.append(shard.key)
            loads.pop(shard.key).cancel()
            await asyncio.sleep(self.stops_in_s)
            process.tenants.pop(shard.key, None)

        async def run():
            _process.set(process)
            async with process.executor:
                await process.must_leave.wait()

        options = {"memory_limit": self.limit} | options
        process.executor = self.cluster.executor(name, on_start=start, on_stop=stop, **options)
        prepare(process)
        process.task = asyncio.create_task(run())
        self.processes[name] = process
        await self.cluster.advance(0.1)
        return process

    async def stop(self, name):
        process = self.processes.pop(name)
        process.must_leave.set()
        await process.task
        self.ended.append(process)

    async def lose(self, name):
        """The worker's machine disappears."""
        self.cluster.cut(name)
        await self.stop(name)

    @property
    def running(self):
        return {key for one in self.processes.values() for key in one.executor.running()}

    @property
    def peak_ratio(self):
        processes = [*self.processes.values(), *self.ended]
        return max(max(one.peak, one.size()) for one in processes) / self.limit

    @property
    def log_entries(self):
        return self.cluster._node.consensus.status().commit_index


@contextlib.asynccontextmanager
async def memory_fleet(monkeypatch, limit, size_of, *, policy=None, **loading):
    monkeypatch.setattr(memory_monitor, "process_bytes", lambda: _process.get().size())
    async with LocalCluster(policy=policy, time_limit_s=10_000) as cluster:
        fleet = Fleet(cluster, limit, size_of, **loading)
        try:
            yield fleet
        finally:
            await asyncio.gather(*map(fleet.stop, list(fleet.processes)))
