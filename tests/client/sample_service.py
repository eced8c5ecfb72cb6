"""A sample service on a `LocalCluster`, built as a user of the kit would build it.

Each process has an executor, a router and a `Switchboard`. The switchboard handles a request
locally if the process owns the shard, and otherwise forwards it to the owner. Tests use it to send
requests while shards move and end. A `LocalCluster` is the kit's in-process coordinator, and the
processes are only objects on the test's event loop.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

from shard_coordinator import Executor, LoadRecorder, Owner, Router, Shard, Switchboard
from shard_coordinator.testing import LocalCluster


class SampleService:
    """The state shared by all processes. Checks that no shard runs twice and that epochs rise."""

    def __init__(self, cluster: LocalCluster, *, stop_duration_s: float = 0.0) -> None:
        self.processes: dict[str, Process] = {}  # by name, which is also the address
        self.running_shards: dict[str, Shard] = {}
        self.latest_epochs: dict[str, int] = {}  # of every key that has ever run
        self.restart_count = 0  # for tests to read: the starts of keys that had run before
        self._cluster = cluster
        self._stop_duration_s = stop_duration_s
        self._errors: list[str] = []

    @contextlib.asynccontextmanager
    async def run_process(self, name: str) -> AsyncIterator[Process]:
        """Run one process for the length of the block. On exit, assert that no check has failed."""
        recorder = LoadRecorder()
        executor = self._cluster.executor(
            name,
            on_start=self._start_shard,
            on_stop=self._stop_shard,
            address=name,
            recorder=recorder,
            leave_timeout_s=1,
        )
        async with executor, self._cluster.router() as router:
            await router.ready(timeout_s=5)
            self.processes[name] = Process(self, executor, router, recorder)
            yield self.processes[name]
            del self.processes[name]
        assert not self._errors

    async def _start_shard(self, shard: Shard) -> None:
        # The executor would catch an assertion here, so errors are collected and checked later.
        if shard.key in self.running_shards or shard.epoch <= self.latest_epochs.get(shard.key, 0):
            self._errors.append(f"{shard} runs twice, or its epoch did not rise")
        if shard.key in self.latest_epochs:
            self.restart_count += 1
        self.running_shards[shard.key] = shard
        self.latest_epochs[shard.key] = shard.epoch

    async def _stop_shard(self, shard: Shard) -> None:
        await asyncio.sleep(self._stop_duration_s)
        del self.running_shards[shard.key]


class Process:
    """One process of the service, with its executor, router and switchboard."""

    def __init__(
        self, service: SampleService, executor: Executor, router: Router, recorder: LoadRecorder
    ) -> None:
        self.service = service
        self.executor = executor
        self.router = router
        self.recorder = recorder
        self.switchboard = Switchboard(executor, router)

    async def send_request(
        self, key: str, *, work_s: float = 0.0, finish: bool = False, **options: Any
    ) -> int:
        """Send a request that takes `work_s`, and return the epoch under which it ran.

        With `finish`, the request retires its shard. Fails if the shard stops during the request.
        `options` go to `Switchboard.call`.
        """

        async def handle(shard: Shard) -> int:
            with self.recorder.busy(shard):  # counts the block's CPU time as the shard's load
                if finish:
                    shard.finish()
                await asyncio.sleep(work_s)
                shard.require_owned()
            return shard.epoch

        async def forward(owner: Owner) -> int:
            await asyncio.sleep(0.001)  # the network
            peer = self.service.processes[owner.address]
            # `serving` is the receiving side of a forwarded request.
            async with peer.switchboard.serving(key, timeout_s=1) as shard:
                return await handle(shard)

        return await self.switchboard.call(key, handle, forward, **options)
