"""One process of a life: a real executor, whose work and measurements are modelled."""

import asyncio
import contextlib
import random

from msgspec.structs import replace

from shard_coordinator import Executor, LoadRecorder
from shard_coordinator.network.transport import TransportFailed

NAMESPACE = "t"
JOB_SLOTS = 10
LATENCY_S = 0.005


class KillableTransport:
    def __init__(self, transport):
        self.is_dead = False
        self._transport = transport

    async def request(self, *args, **kwargs):
        await asyncio.sleep(LATENCY_S)
        self._check_alive()
        response = await self._transport.request(*args, **kwargs)
        self._check_alive()
        return response

    def _check_alive(self):
        if self.is_dead:
            raise TransportFailed("killed", was_sent=False)

    async def close(self):
        """The cluster closes its own transport."""


class ModelRecorder(LoadRecorder):
    """Reports each working tenant's load, up to one core in all."""

    def __init__(self, worker, fleet):
        super().__init__()
        self.busy_ratio = 0.0
        self._worker, self._fleet, self._read_at = worker, fleet, fleet.now()

    def measure(self, _shard, work):
        return work

    def take(self, _namespace):
        worker, fleet = self._worker, self._fleet
        seconds, self._read_at = fleet.now() - self._read_at, fleet.now()
        loads = {key: worker.noisy_load(key) for key in sorted(worker.running - fleet.failed)}
        total = sum(loads.values())
        self.busy_ratio = min(1.0, total)
        return {key: load * seconds / max(1.0, total) for key, load in loads.items()}


class Worker:
    def __init__(self, fleet, name, host):
        spec = fleet.spec
        self.name, self.host, self.release = name, host, fleet.release
        self.running = set()
        self.should_exit = asyncio.Event()
        self.transport = KillableTransport(fleet.cluster.transport())
        self._fleet, self._rng = fleet, random.Random(f"{spec.seed} {next(fleet.serial)}")
        has_recorder = spec.kind != "job" and spec.loads in ("idle", "busy")
        self._recorder = ModelRecorder(self, fleet) if has_recorder else None
        self.executor = Executor(
            fleet.cluster.endpoints,
            namespace=NAMESPACE,
            name=name,
            host=host,
            keys=self._list_keys,
            recorder=self._recorder,
            transport=self.transport,
            version=f"v{self.release}" if spec.versions else "",
            rng=random.Random(self._rng.random()),
            mint=lambda: f"i{next(fleet.serial)}",
        )
        monitor = self.executor._components.heartbeats.monitor
        self._read_real_signals, monitor.read = monitor.read, self._read_signals
        if spec.kind == "job":
            self.executor.job(every=spec.every_s)(self.sync)
            self.executor.shard(self._hold)
        else:
            self.executor.task(self._serve)
        self.task = asyncio.create_task(self._run())

    @property
    def is_broken(self):
        return self.host in self._fleet.broken or self.release in self._fleet.broken

    def noisy_load(self, key):
        return self._fleet.loads[key] * self._rng.uniform(0.9, 1.1)

    async def sync(self, shard):
        share = min(0.5, JOB_SLOTS * self._fleet.loads[shard.key])
        await self._work(shard.key, share * self._fleet.spec.every_s * self._rng.uniform(0.8, 1.2))

    async def _run(self):
        async with self.executor:
            await self.should_exit.wait()

    async def _list_keys(self):
        return list(self._fleet.loads)

    def _read_signals(self, now):
        signals = replace(self._read_real_signals(now), cpu_cores=0.01)
        return replace(signals, busy_ratio=self._recorder.busy_ratio) if self._recorder else signals

    @contextlib.contextmanager
    def _holding(self, shard):
        if not self.transport.is_dead:
            self._fleet.started_at.setdefault((shard.key, shard.epoch), self._fleet.now())
        self.running.add(shard.key)
        try:
            yield
        finally:
            self.running.discard(shard.key)

    async def _hold(self, shard):
        with self._holding(shard):
            yield

    async def _serve(self, shard):
        spec = self._fleet.spec
        with self._holding(shard):
            while True:
                if spec.loads == "units":
                    shard.set_load(1000 * self.noisy_load(shard.key))
                if spec.kind == "task":
                    await self._work(shard.key, 0)
                else:
                    with shard.in_use():
                        await self._work(shard.key, 0.2)
                await asyncio.sleep(spec.every_s * self._rng.uniform(0.9, 1.1))

    async def _work(self, key, seconds):
        fleet = self._fleet
        fails = self.is_broken or key in fleet.broken
        if seconds:
            await asyncio.sleep(0.05 if fails else seconds)
        if not self.transport.is_dead:
            (fleet.failed.add if fails else fleet.failed.discard)(key)
        if fails:
            raise ConnectionError("refused")
