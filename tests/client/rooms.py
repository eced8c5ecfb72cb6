"""A sample service with short-lived shards, such as chat rooms, for tests on a `LocalCluster`.

Each process has an executor, a router and a `Switchboard`, which runs a call locally (`here`) or
forwards it to the shard's owner (`there`).

`Process.call` is the entry point. `switchboard.serving(key)` is the receiving side of a forwarded
call, and yields the local shard. `recorder.busy(shard)` charges a block's CPU time to the shard as
load. `shard.require_owned()` raises if the process may no longer act on the shard.
"""

import asyncio
import contextlib

from shard_coordinator import LoadRecorder, Switchboard


class Service:
    """The state shared by all processes. Checks that no shard runs twice and that epochs rise.

    `stop_s` is how long a stop takes. `restarts` counts the starts of keys that have run before.
    """

    def __init__(self, cluster, *, stop_s=0.0):
        self.cluster, self.stop_s = cluster, stop_s
        self.processes = {}
        self.running = {}
        self.epochs = {}
        """The epoch of each key's latest run."""
        self.restarts = 0
        self.errors = []

    async def start(self, shard):
        if shard.key in self.running or shard.epoch <= self.epochs.get(shard.key, 0):
            self.errors.append(f"{shard} runs twice, or its epoch did not rise")
        self.restarts += shard.key in self.epochs
        self.running[shard.key], self.epochs[shard.key] = shard, shard.epoch

    async def stop(self, shard):
        await asyncio.sleep(self.stop_s)
        del self.running[shard.key]

    @contextlib.asynccontextmanager
    async def process(self, name):
        recorder = LoadRecorder()
        executor = self.cluster.executor(
            name,
            on_start=self.start,
            on_stop=self.stop,
            address=name,
            recorder=recorder,
            leave_timeout_s=1,
        )
        async with executor, self.cluster.router() as router:
            await router.ready(timeout_s=5)
            self.processes[name] = process = Process(self, executor, router, recorder)
            yield process
            del self.processes[name]
        assert not self.errors


class Process:
    """One process of the service, with its executor, router and switchboard."""

    def __init__(self, service, executor, router, recorder):
        self.service, self.executor, self.router = service, executor, router
        self.recorder = recorder
        self.switchboard = Switchboard(executor, router)

    async def call(self, key, *, work_s=0.0, finish=False, **options):
        """Send a request that takes `work_s`, and return the epoch under which it ran.

        With `finish`, the request retires its shard. Fails if the shard stops during the request.
        """

        async def here(shard):
            with self.recorder.busy(shard):
                if finish:
                    shard.finish()
                await asyncio.sleep(work_s)
                shard.require_owned()
            return shard.epoch

        async def there(owner):
            await asyncio.sleep(0.001)
            peer = self.service.processes[owner.address]
            async with peer.switchboard.serving(key, timeout_s=1) as shard:
                return await here(shard)

        return await self.switchboard.call(key, here, there, **options)
