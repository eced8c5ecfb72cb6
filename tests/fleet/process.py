"""A simulated service on the public kit: its workload, its processes and what they observe."""

import asyncio
import itertools
import math
import random
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from shard_coordinator import Executor, Shard, errors
from shard_coordinator.testing import LocalCluster
from shard_coordinator.transport import Response, Transport, TransportFailed

NAMESPACE: Final = "fleet"
STOP_S: Final = 0.05
BACKLOG_MAX_S: Final = 10.0
"""A process queues this many seconds of work and rejects the rest."""

Reporting = Literal["none", "set_load", "add_load"]


@dataclass(slots=True)
class Workload:
    """What the service has to do. Scenarios change it while they run."""

    demand: dict[str, float] = field(default_factory=dict)
    """By shard, as a fraction of one executor's capacity."""
    reporting: Reporting = "set_load"
    unit: float = 1.0
    """The load that a fully used executor reports."""
    declares_capacity: bool = True
    start_s: float = 0.2
    is_database_down: bool = False
    failing_executors: set[str] = field(default_factory=set)
    failing_shards: set[str] = field(default_factory=set)


class Ledger:
    """Starts and stops as the executors see them. Nothing here comes from the coordinator."""

    def __init__(self) -> None:
        self.moves: Counter[str] = Counter()
        """By shard: completed starts in another process than the previous one."""
        self.failed_starts: set[tuple[str, int]] = set()
        """Shard and epoch. The kit's own retries of one assignment count once."""
        self.stops = 0
        self.double_owners = 0
        self.holders: defaultdict[str, dict[Process, Shard]] = defaultdict(dict)
        """By shard, the processes that have begun to start it and not finished stopping it."""
        self.down_since: dict[str, float] = {}
        self.peak_down = 0
        self._down_s = 0.0
        self._last: dict[str, Process] = {}

    def reset(self, now: float) -> None:
        """Count from now. Double owners are never forgotten."""
        self.moves.clear()
        self.failed_starts.clear()
        self.down_since = dict.fromkeys(self.down_since, now)
        self.stops, self.peak_down, self._down_s = 0, len(self.down_since), 0.0

    def acquire(self, process: "Process", shard: Shard) -> None:
        """Record that a start begins. It is a double owner if another holder still has a lease."""
        holders = self.holders[shard.key]
        self.double_owners += any(held.lease_left_s > 0.0 for held in holders.values())
        holders[process] = shard

    def up(self, process: "Process", key: str, now: float) -> None:
        """Record that the shard runs in this process from now on."""
        self._down_s += now - self.down_since.pop(key, now)
        if self._last.get(key, process) is not process:
            self.moves[key] += 1
        self._last[key] = process

    def down(self, key: str, now: float) -> None:
        """Record that no process runs the shard from now on."""
        self.down_since.setdefault(key, now)
        self.peak_down = max(self.peak_down, len(self.down_since))

    def unowned_s(self, now: float) -> float:
        """Shard-seconds in which no process worked for a shard."""
        return self._down_s + sum(now - since for since in self.down_since.values())


class Link:
    """The transport of one process, which carries nothing while that is paused or dead."""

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


class Process:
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
        self.running: Final[dict[str, Shard]] = {}
        self.starts = 0
        self.joined_at = math.inf
        self.is_retiring = False
        """Whether it is leaving or drained, and so not expected to carry load."""
        self.is_killed = False
        self._now: Final = cluster.now
        self._workload: Final = workload
        self._ledger: Final = ledger
        self._rng: Final = random.Random(seed)
        self._link: Final = Link(cluster.transport())
        self._terminated: Final = asyncio.Event()
        self._backlog = 0.0
        self._gauges: dict[str, float] = {}
        options: dict[str, Any] = {}
        if workload.reporting != "none":
            options["backlog"] = lambda: self._backlog
            if workload.declares_capacity:
                options["capacity"] = workload.unit
        incarnations = itertools.count()
        executor = Executor(
            cluster.endpoints,
            namespace=NAMESPACE,
            name=name,
            host=f"host-{name}",
            version=version,
            transport=self._link,
            rng=random.Random(seed + 1),
            mint=lambda: f"{seed:x}-{next(incarnations)}",
            **options,
        )
        executor.shard(self._run_shard)
        self.task: Final = asyncio.create_task(self._run(executor))

    @property
    def is_working(self) -> bool:
        return self._link.is_up and not self.task.done()

    @property
    def load(self) -> float:
        """The demand on its running shards, not clipped at capacity."""
        return sum(map(self._workload.demand.__getitem__, self.running))

    def work(self, seconds: float) -> None:
        """Report the work of this period. Above capacity, loads are clipped and a backlog grows."""
        workload, load = self._workload, self.load
        self._backlog = min(max(0.0, self._backlog + (load - 1.0) * seconds), BACKLOG_MAX_S)
        scale = workload.unit / max(1.0, load)
        for key, shard in self.running.items():
            served = workload.demand[key] * scale
            if workload.reporting == "add_load" and served > 0.0:
                shard.add_load(served * seconds * (0.5 + self._rng.random()))
            elif workload.reporting == "set_load" and self._gauges.get(key) != served:
                self._gauges[key] = served
                shard.set_load(served)

    def terminate(self) -> None:
        """Leave as on SIGTERM; `task` ends when it has left."""
        self.is_retiring = True
        self._terminated.set()

    def kill(self) -> None:
        """End as on SIGKILL: the coordinator is told nothing."""
        self.pause()
        self.is_killed = True
        self.terminate()

    def pause(self) -> None:
        """Do no work and exchange no request. Unlike under SIGSTOP, the kit's timers still run."""
        if self._link.is_up:
            self._link.is_up = False
            for key in self.running:
                self._ledger.down(key, self._now())

    def resume(self) -> None:
        if not self.is_killed:
            self._link.is_up = True
            for key in self.running:
                self._ledger.up(self, key, self._now())

    async def _run(self, executor: Executor) -> None:
        try:
            async with executor:
                self.joined_at = self._now()
                await self._terminated.wait()
        except errors.TimedOut:
            if not self.is_killed:  # else it was killed before it had joined
                raise

    async def _run_shard(self, shard: Shard) -> AsyncGenerator[None, None]:
        ledger, key = self._ledger, shard.key
        ledger.acquire(self, shard)
        try:
            await self._connect(shard)
            self.running[key] = shard
            if self._link.is_up:
                self.starts += 1
                ledger.up(self, key, self._now())
            yield
            del self.running[key]
            self._gauges.pop(key, None)
            if self._link.is_up:
                ledger.stops += 1
                ledger.down(key, self._now())
            await asyncio.sleep(STOP_S)
        finally:
            del ledger.holders[key][self]

    async def _connect(self, shard: Shard) -> None:
        workload = self._workload
        await asyncio.sleep(workload.start_s)
        if (
            workload.is_database_down
            or self.name in workload.failing_executors
            or shard.key in workload.failing_shards
        ):
            self._ledger.failed_starts.add((shard.key, shard.epoch))
            raise ConnectionError("cannot connect to the database")
