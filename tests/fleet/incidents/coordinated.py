"""Workers on the real kit, whose tenants the real leader of a `LocalCluster` assigns."""

import asyncio
import contextlib
import itertools
import random
from collections import defaultdict
from typing import Final

from shard_coordinator import Executor, Shard, errors, views
from shard_coordinator.testing import LocalCluster
from shard_coordinator.wire.protocol import UNDECLARED_CAPACITY
from tests.fleet.harness import Trace
from tests.fleet.incidents.fleet import Fleet
from tests.fleet.incidents.link import Link
from tests.fleet.incidents.locks import LockFolder, MemoryLock
from tests.fleet.incidents.setup import Setup
from tests.fleet.incidents.worker import Fault, Worker
from tests.fleet.ledger import Ledger
from tests.fleet.process import NAMESPACE

CUTS_LINK: Final = frozenset({Fault.NO_NETWORK, Fault.NO_LINK_TO_NODES})


class CoordinatedWorker(Worker):
    def __init__(
        self, fleet: CoordinatedFleet, slot: int, host: str, release: str, seed: int
    ) -> None:
        super().__init__(fleet.environment, slot, host)
        setup = fleet.setup
        self.name: Final = f"{host}-w{slot}" if setup.names == "fixed" else f"{host}-{seed:012x}"
        self._ledger: Final = fleet.ledger
        self._acquired: Final[set[str]] = set()
        self._should_exit: Final = asyncio.Event()
        self._link: Final = Link(fleet.cluster.transport())
        self._lock: Final = MemoryLock(fleet.lock_folders[host], self.name)
        incarnations = itertools.count()
        self.executor: Final = Executor(
            fleet.cluster.endpoints,
            namespace=NAMESPACE,
            name=self.name,
            host=host,
            version=release if setup.states_version else "",
            capacity=UNDECLARED_CAPACITY if setup.use is None else setup.capacity(slot),
            labels={"pool": setup.pool(slot)} if setup.pool(slot) else None,
            max_shards=setup.max_shards,
            transport=self._link,
            rng=random.Random(seed),
            mint=lambda: f"{seed:x}-{next(incarnations)}",
        )
        self.executor.task(self._run_tenant)
        if setup.has_lock:
            self.executor._components.heartbeats.lock = self._lock

    def kill(self) -> None:
        super().kill()
        # The first cancellation begins an orderly exit. The second one ends it.
        asyncio.get_running_loop().call_later(0.01, self.task.cancel)

    def terminate(self) -> None:
        self._should_exit.set()

    def give_notice(self) -> None:
        self.terminate()

    async def _run(self) -> None:
        with contextlib.suppress(errors.IncarnationClosed):  # as after an eviction
            async with self.executor:
                await self._should_exit.wait()

    def _end(self) -> None:
        self._link.is_up = False
        self._lock.close()
        for key in sorted(self._acquired):
            self._release(key)
        super()._end()

    def _apply_faults(self) -> None:
        self._link.is_cut = bool(self.faults & CUTS_LINK)
        if Fault.BLOCKED_LOOP in self.faults:
            self._link.is_loop_running.clear()
        else:
            self._link.is_loop_running.set()
        super()._apply_faults()

    async def _run_tenant(self, shard: Shard) -> None:
        if not self.has_ended.is_set():
            self._acquired.add(shard.key)
            self._ledger.record_acquired(self, shard)
        if self._setup.use is not None:
            shard.set_load(self._setup.tenant_load)
        try:
            await self._serve(shard.key, shard.in_use)
        finally:
            self._release(shard.key)

    def _release(self, key: str) -> None:
        if key in self._acquired:
            self._acquired.remove(key)
            self._ledger.record_released(self, key)


class CoordinatedFleet(Fleet[CoordinatedWorker]):
    def __init__(self, cluster: LocalCluster, setup: Setup, trace: Trace | None = None) -> None:
        super().__init__(setup, trace)
        self.cluster: Final = cluster
        self.operator: Final = cluster.operator()
        self.ledger: Final = Ledger()
        self.lock_folders: Final[defaultdict[str, LockFolder]] = defaultdict(LockFolder)
        self._seeds: Final = random.Random(setup.seed)

    async def warm_up(self) -> None:
        # LocalCluster's own namespace has a policy that turns the balancer off.
        await self.operator.delete_namespace(self.cluster.namespace)
        await self.operator.create_namespace(NAMESPACE, policy=self.setup.policy)
        for name in sorted(set(self.setup.pools) - {""}):
            pool = views.Pool(name, prefixes=(f"{name}-",), labels={"pool": name})
            await self.operator.set_pool(NAMESPACE, pool)
        await self.operator.declare_shards(NAMESPACE, self.setup.tenants)
        await super().warm_up()
        self.ledger.attempts_by_shard.clear()

    def _create_worker(self, slot: int, host: str, release: str) -> CoordinatedWorker:
        return CoordinatedWorker(self, slot, host, release, self._seeds.getrandbits(48))
