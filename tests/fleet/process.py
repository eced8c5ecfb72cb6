"""A simulated executor process, built on the public kit, and the workload that it serves.

The fleet scenarios run many of these through deploys and failures, to measure balance and downtime.
Each runs in virtual time against a `LocalCluster`, the kit's in-process coordinator. Its shards do
no real work: they take time to start and stop, and report the loads that the `Workload` gives them.
The process records their starts and stops in the `Ledger`, which all processes of a run share.
"""

import asyncio
import contextlib
import itertools
import math
import random
import sys
from collections import Counter
from collections.abc import AsyncGenerator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from shard_coordinator import Executor, Shard, errors
from shard_coordinator.network.transport import Response, Transport, TransportFailed
from shard_coordinator.testing import LocalCluster
from tests.fleet.ledger import FailedStart, Ledger

NAMESPACE: Final = "fleet"
SHARD_STOP_S: Final = 0.05
BACKLOG_MAX_S: Final = 10.0
"""A process queues this many seconds of work and rejects the rest."""

LoadReporting = Literal["none", "set_load", "add_load"]
"""How loads are reported: not at all, exactly with `Shard.set_load`, or in random amounts per
second with `Shard.add_load`."""


@dataclass(slots=True)
class Workload:
    """What the service has to do. Scenarios change it while they run."""

    demand_by_shard: dict[str, float] = field(default_factory=dict)
    """The load that each shard would cause, as a fraction of one executor's capacity."""
    load_reporting: LoadReporting = "set_load"
    reported_full_load: float = 1.0
    """The load that a fully used executor reports, which sets the unit of all reported loads."""
    declares_capacity: bool = True
    """Whether executors tell the coordinator that `reported_full_load` is their capacity."""
    shard_start_s: float = 0.2
    is_database_down: bool = False
    """While this is true, every start fails."""
    failing_executors: set[str] = field(default_factory=set)
    """The executors on which every start fails."""
    failing_shards: set[str] = field(default_factory=set)
    """The shards whose start fails on every executor."""

    # Only for the ordinary fleet, where the faults above also end running tasks.
    revoked_tenants: set[str] = field(default_factory=set)
    """The `failing_shards` that have never worked. Their parks and failed starts do not count."""
    reconnecting_tenants: set[str] = field(default_factory=set)
    """Healthy tenants whose task raises once a minute."""
    backlog_tenants: set[str] = field(default_factory=set)
    """Tenants whose workers begin a long job as soon as they have finished one."""
    saved_positions: Counter[tuple[str, int]] = field(default_factory=Counter)
    """The next job, by tenant and queue."""

    def fails(self, executor: str, key: str) -> bool:
        """Whether this shard cannot work on this executor now."""
        return (
            self.is_database_down
            or executor in self.failing_executors
            or key in self.failing_shards
        )


class SwitchableTransport:
    """The transport of one process, which carries nothing while the process is paused or dead."""

    def __init__(self, inner: Transport) -> None:
        self.is_up = True
        self._inner: Final = inner

    async def request(
        self,
        method: str,
        url: str,
        *,
        headers: Mapping[str, str],
        body: bytes | None,
        timeout_s: float,
    ) -> Response:
        self._require_up(was_sent=False)
        response = await self._inner.request(
            method, url, headers=headers, body=body, timeout_s=timeout_s
        )
        self._require_up(was_sent=True)
        return response

    async def close(self) -> None:
        await self._inner.close()

    def _require_up(self, *, was_sent: bool) -> None:
        if not self.is_up:
            raise TransportFailed("the process is not running", was_sent=was_sent)


class ExecutorProcess:
    """One executor process, from its launch until it leaves or is killed."""

    def __init__(
        self,
        cluster: LocalCluster,
        workload: Workload,
        ledger: Ledger,
        *,
        name: str,
        version: str,
        seed: int,
    ) -> None:
        self.name: Final = name
        self.version: Final = version
        self.running_shards: Final[dict[str, Shard]] = {}
        self.start_count = 0
        """How many shard starts it has completed."""
        self.received: Final[set[tuple[str, int]]] = set()
        """The key and epoch of each of those starts. A retry in this process keeps both."""
        self.joined_at = math.inf  # until it has joined
        self.is_leaving_or_drained = False
        """If so, it is not expected to carry load. The harness sets this for a drain."""
        self.is_killed = False
        self._now: Final = cluster.now
        self._workload: Final = workload
        self._ledger: Final = ledger
        self._rng: Final = random.Random(seed)
        self._transport: Final = SwitchableTransport(cluster.transport())
        self._terminated: Final = asyncio.Event()
        self._backlog_s = 0.0
        self._last_set_loads: dict[str, float] = {}
        incarnations = itertools.count()
        executor = self._create_executor(
            endpoints=cluster.endpoints,
            namespace=NAMESPACE,
            name=name,
            host=f"host-{name}",
            version=version,
            transport=self._transport,
            rng=random.Random(seed + 1),
            mint=lambda: f"{seed:x}-{next(incarnations)}",  # reproducible incarnation ids
        )
        self.task: Final = asyncio.create_task(self._run(executor))

    @property
    def is_live(self) -> bool:
        """Whether it has not exited, and is neither paused nor killed."""
        return self._transport.is_up and not self.task.done()

    @property
    def load(self) -> float:
        """The demand on its running shards, not clipped at capacity."""
        return sum(self._workload.demand_by_shard[key] for key in self.running_shards)

    def report_work(self, period_s: float) -> None:
        """Report the shards' loads for the last `period_s` seconds.

        Above capacity, they are scaled down and a backlog of unserved requests grows.
        """
        workload, load = self._workload, self.load
        overload_s = (load - 1.0) * period_s  # negative if there is capacity to spare
        self._backlog_s = min(max(0.0, self._backlog_s + overload_s), BACKLOG_MAX_S)
        scale = workload.reported_full_load / max(1.0, load)
        for key, shard in self.running_shards.items():
            served = workload.demand_by_shard[key] * scale
            if workload.load_reporting == "add_load" and served > 0.0:
                shard.add_load(served * period_s * self._rng.uniform(0.5, 1.5))
            elif workload.load_reporting == "set_load" and self._last_set_loads.get(key) != served:
                self._last_set_loads[key] = served
                shard.set_load(served)

    def terminate(self) -> None:
        """Leave as on SIGTERM; `task` ends when it has left."""
        self.is_leaving_or_drained = True
        self._terminated.set()

    def kill(self) -> None:
        """End as on SIGKILL: without notifying the coordinator."""
        self.pause()  # cuts its transport, so that the leave request below is lost
        self.is_killed = True
        self.terminate()

    def pause(self) -> None:
        """Do no work and exchange no request. Unlike under SIGSTOP, the kit's timers still run."""
        if self._transport.is_up:
            self._transport.is_up = False
            for key in self.running_shards:
                self._ledger.record_down(key, self._now())

    def resume(self) -> None:
        """End a pause, unless the process was killed."""
        if not self.is_killed:
            self._transport.is_up = True
            for key in self.running_shards:
                self._ledger.record_up(self, key, self._now())

    async def _run(self, executor: Executor) -> None:
        try:
            async with executor:
                self.joined_at = self._now()
                await self._terminated.wait()
        except errors.TimedOut:
            if not self.is_killed:  # else it was killed before it had joined
                raise

    def _create_executor(self, **options: Any) -> Executor:
        workload = self._workload
        if workload.load_reporting != "none":
            options["backlog"] = lambda: self._backlog_s
            if workload.declares_capacity:
                options["capacity"] = workload.reported_full_load
        executor = Executor(**options)
        executor.shard(self._run_shard)  # registers what to run for each assigned shard
        return executor

    async def _run_shard(self, shard: Shard) -> AsyncGenerator[None]:
        """The kit runs this up to `yield` to start a shard, and to its end to stop it."""
        async with self._running(shard):
            yield

    @contextlib.asynccontextmanager
    async def _running(self, shard: Shard) -> AsyncGenerator[None]:
        """Start the shard, record it as running during the block, and stop it."""
        ledger, key = self._ledger, shard.key
        ledger.record_acquired(self, shard)
        try:
            await self._start_or_fail(shard)
            self.running_shards[key] = shard
            if self._transport.is_up:
                self.start_count += 1
                self.received.add((key, shard.epoch))
                ledger.record_up(self, key, self._now())
            try:
                yield
            finally:
                del self.running_shards[key]
                self._last_set_loads.pop(key, None)
                if self._transport.is_up:
                    ledger.record_down(key, self._now())
                    has_failed = isinstance(sys.exception(), Exception)
                    if not has_failed:
                        ledger.stop_count += 1
            await asyncio.sleep(SHARD_STOP_S)
        finally:
            ledger.record_released(self, key)

    async def _start_or_fail(self, shard: Shard) -> None:
        workload, key = self._workload, shard.key
        await asyncio.sleep(workload.shard_start_s)
        if workload.fails(self.name, key) and key not in workload.revoked_tenants:
            self._ledger.failed_starts.add(FailedStart(key, shard.epoch))
        self._raise_if_failing(key)

    def _raise_if_failing(self, key: str) -> None:
        if key in self._workload.revoked_tenants:
            raise PermissionError("the tenant's token is revoked")
        if self._workload.fails(self.name, key):
            raise ConnectionError("cannot connect to the database")
