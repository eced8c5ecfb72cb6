"""Faults of every scope on the ordinary fleet, whatever the signal by which they show.

Each scenario breaks some tenants or hosts. A `Signal` decides what that does to a worker. A tenant
*works* while it runs in a process in which it is not broken.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection
from dataclasses import dataclass
from typing import Any, Final

from shard_coordinator import Executor, Shard
from shard_coordinator.wire.traffic import Traffic
from tests.fleet.harness import SimulatedFleet
from tests.fleet.ordinary import TenantWorker
from tests.fleet.process import NAMESPACE, ExecutorProcess

TIMEOUT_S: Final = 15.0
UTILISATION: Final = 0.2
"""Low enough for one of four hosts to run every tenant."""


class StartWorker(TenantWorker):
    """Connects in the shard's start. An open connection outlasts a fault."""

    def _register(self, executor: Executor) -> None:
        executor.shard(self._run_shard)


class GeneratorWorker(TenantWorker):
    """Connects in the shard's start, and works in a task whose error restarts the generator."""

    def _register(self, executor: Executor) -> None:
        executor.shard(self._run_with_task)

    async def _run_with_task(self, shard: Shard) -> AsyncGenerator[None]:
        async with self._running(shard), asyncio.TaskGroup() as group:
            task = group.create_task(self._poll(shard.key))
            yield
            task.cancel()

    async def _poll(self, key: str) -> None:
        while True:
            await asyncio.sleep(self._rng.uniform(5, 10))
            self._raise_if_failing(key)


class TimeoutWorker(TenantWorker):
    """Its task gets no response when it connects, as behind a firewall."""

    async def _start_or_fail(self, shard: Shard) -> None:
        try:
            await super()._start_or_fail(shard)
        except ConnectionError:
            await asyncio.sleep(TIMEOUT_S)
            raise TimeoutError from None


class StoreWorker(TenantWorker):
    """Its tasks handle the errors. It reports on its store, once a shard has opened that."""

    _worked_at: float | None = None
    _failed_at: float | None = None

    def _create_executor(self, **options: Any) -> Executor:
        return super()._create_executor(traffic=self._report_traffic, **options)

    def _report_traffic(self) -> Traffic | None:
        now = self._now()
        if not self.start_count:
            return None
        if self._workload.fails(self.name, ""):
            self._failed_at = self._failed_at or now
        else:
            self._worked_at, self._failed_at = now, None
        return Traffic(
            store_worked_s=self._worked_at and now - self._worked_at,
            store_failing_s=self._failed_at and now - self._failed_at,
        )

    def _raise_if_failing(self, key: str) -> None:
        with contextlib.suppress(ConnectionError):
            super()._raise_if_failing(key)


class LinkWorker(StoreWorker):
    """Reports that it cannot reach the broken hosts."""

    def _report_traffic(self) -> Traffic:
        broken, now = self._workload.failing_executors - {self.name}, self._now()
        self._failed_at = (self._failed_at or now) if broken else None
        return Traffic(unreachable=dict.fromkeys(sorted(broken), now - (self._failed_at or now)))


class CrashWorker(TenantWorker):
    """The error ends its process."""

    def _raise_if_failing(self, key: str) -> None:
        try:
            super()._raise_if_failing(key)
        except ConnectionError:
            self.kill()


@dataclass(frozen=True)
class Signal:
    """How a fault shows, and how soon tenants must work elsewhere or after a repair."""

    worker: type[TenantWorker]
    deadline_s: float = 30.0


SIGNALS: Final = {
    "start": Signal(StartWorker),
    "task": Signal(TenantWorker),
    "generator": Signal(GeneratorWorker),
    # It takes two attempts to see that a task keeps failing, and one more to compare.
    "timeout": Signal(TimeoutWorker, deadline_s=30.0 + 3 * TIMEOUT_S),
    "store": Signal(StoreWorker),
    "link": Signal(LinkWorker),
    # It takes two crashes, and each is noticed only when a lease expires.
    "crash": Signal(CrashWorker, deadline_s=45.0),
}


async def play(
    scope: Callable[[SimulatedFleet, Signal], Awaitable[None]],
    signal: Signal,
    fleet: SimulatedFleet,
) -> None:
    """Play a scope's scenario, while a supervisor restarts the processes that crash."""
    fleet.worker_class = signal.worker
    scenario = asyncio.ensure_future(scope(fleet, signal))
    while not scenario.done():
        await asyncio.wait([scenario], timeout=2)
        for process in fleet.killed_executors:
            fleet.launch_executor(process.name, process.version)
    await scenario


async def start_fleet(fleet: SimulatedFleet) -> None:
    """The fault comes while the revoked tenants are still being tried elsewhere."""
    await fleet.start_and_warm_up(
        fleet.requested_size(default=4), utilisation=UTILISATION, version="1", warm_up_s=45
    )


async def _begin_fault(fleet: SimulatedFleet, signal: Signal) -> None:
    """Mark the event. If only starts fail, restart the affected tenants."""
    fleet.mark_event("the fault begins")
    if signal.worker is StartWorker:
        keys = sorted(healthy_tenants(fleet) - _working(fleet))
        await asyncio.gather(
            *(fleet.operator.drain_shard(NAMESPACE, key, reason="restart") for key in keys)
        )
        await asyncio.sleep(1)
        fleet.parked_shards.clear()  # these parks are not the leader's
        await asyncio.gather(*(fleet.operator.undrain_shard(NAMESPACE, key) for key in keys))


def healthy_tenants(fleet: SimulatedFleet) -> set[str]:
    return fleet.workload.demand_by_shard.keys() - fleet.workload.revoked_tenants


def _working(fleet: SimulatedFleet) -> set[str]:
    return {
        key
        for process in fleet.live_executors
        for key in process.running_shards
        if not fleet.workload.fails(process.name, key)
    }


async def require_work(fleet: SimulatedFleet, after_event_s: float, *, probes: int = 0) -> None:
    """Every healthy tenant must work at some time in the 3 s before the deadline."""
    idle = healthy_tenants(fleet) - fleet.workload.failing_shards
    if issubclass(fleet.worker_class, StoreWorker):
        idle -= fleet.workload.backlog_tenants  # their moves wait for running jobs
    for left_s in (3, 2, 1, 0):
        await fleet.sleep_until(after_event_s - left_s)
        idle -= _working(fleet)
    fleet.require_at_most(f"tenants without work after {after_event_s:g} s", len(idle), probes)


def _require_parked(fleet: SimulatedFleet, keys: Collection[str]) -> None:
    wrong = set(fleet.parked_shards).symmetric_difference(keys)
    fleet.require(not wrong, f"wrongly parked or not parked: {sorted(wrong)}")


async def _break_tenants(fleet: SimulatedFleet, signal: Signal, share: float) -> None:
    await start_fleet(fleet)
    tenants, attempts = sorted(healthy_tenants(fleet)), fleet.ledger.attempts_by_shard
    broken = set(fleet.rng.sample(tenants, max(1, round(share * len(tenants)))))
    fleet.workload.failing_shards |= broken
    await _begin_fault(fleet, signal)
    await require_work(fleet, 420)
    attempts.clear()
    await require_work(fleet, 720)
    # Retries are about 28 s apart in these 5 minutes, and the kit tries a start three times.
    limit = 36 if signal.worker in (StartWorker, GeneratorWorker) else 13
    mean_attempts = sum(attempts[key] for key in broken) / len(broken)
    fleet.require_at_most("attempts of a broken tenant", mean_attempts, limit)
    _require_parked(fleet, broken)
    fleet.mark_event("the tenants are repaired")
    fleet.workload.failing_shards -= broken
    if len(broken) > 1:  # the first retry that works brings the others forward
        await require_work(fleet, 120)


async def one_tenant(fleet: SimulatedFleet, signal: Signal) -> None:
    """One tenant fails everywhere. It is parked, and retried rarely."""
    await _break_tenants(fleet, signal, share=0.0)


async def many_tenants(fleet: SimulatedFleet, signal: Signal) -> None:
    """30 % of the tenants fail everywhere, and are treated like one."""
    await _break_tenants(fleet, signal, share=0.3)


async def break_hosts(
    fleet: SimulatedFleet, signal: Signal, broken: list[ExecutorProcess], extra_s: float = 0.0
) -> None:
    fleet.workload.failing_executors.update(process.name for process in broken)
    await _begin_fault(fleet, signal)
    deadline_s = signal.deadline_s + extra_s
    await require_work(fleet, deadline_s, probes=len(broken) if deadline_s > 30 else 0)
    for later_s in range(5, 120, 5):
        await require_work(fleet, deadline_s + later_s, probes=len(broken))
    healthy_parked = set(fleet.parked_shards) - fleet.workload.failing_shards
    fleet.require(not healthy_parked, f"parked: {sorted(healthy_parked)}")


async def one_host(fleet: SimulatedFleet, signal: Signal) -> None:
    """One host breaks. Its tenants leave, it gets only probes, and it returns after its repair."""
    await start_fleet(fleet)
    host = fleet.serving_executors[0]
    await break_hosts(fleet, signal, [host])
    fleet.workload.failing_executors.clear()
    await asyncio.sleep(200)
    views = await fleet.operator.executors(NAMESPACE)
    fleet.require(
        not any(view.backed_off or view.cut_off for view in views),
        "an executor is still backed off",
    )


async def most_hosts(fleet: SimulatedFleet, signal: Signal) -> None:
    """All hosts but one break."""
    await start_fleet(fleet)
    await break_hosts(fleet, signal, fleet.serving_executors[1:])


async def host_and_many_tenants(fleet: SimulatedFleet, signal: Signal) -> None:
    """A host and 30 % of the tenants break together, and the leader changes 5 s later."""

    async def elect() -> None:
        await asyncio.sleep(5)
        await fleet.cluster.elect()

    await start_fleet(fleet)
    tenants = sorted(healthy_tenants(fleet))
    fleet.workload.failing_shards.update(fleet.rng.sample(tenants, round(0.3 * len(tenants))))
    await asyncio.gather(elect(), break_hosts(fleet, signal, fleet.serving_executors[:1], 10))


async def only_busy_host(fleet: SimulatedFleet, signal: Signal) -> None:
    """The host that has every tenant breaks, beside an empty one."""
    await fleet.start_and_warm_up(1, utilisation=UTILISATION, warm_up_s=45)
    spare = fleet.launch_executor()
    await asyncio.sleep(0.1)
    await fleet.operator.cordon_executor(NAMESPACE, spare.name)
    await asyncio.sleep(15)
    await fleet.operator.uncordon_executor(NAMESPACE, spare.name)
    await break_hosts(fleet, signal, fleet.serving_executors[:1])


async def new_release(fleet: SimulatedFleet, signal: Signal) -> None:
    """Two hosts of a broken release join, and an old one leaves them its tenants."""
    await start_fleet(fleet)
    old = fleet.serving_executors[0]
    new = fleet.launch_executors(2, version="2")
    fleet.workload.failing_executors.update(process.name for process in new)
    await asyncio.sleep(3)
    await fleet.drain(old)
    await break_hosts(fleet, signal, new)


async def everything(fleet: SimulatedFleet, signal: Signal) -> None:
    """The database is down for 4 minutes, while a host joins and the leader changes."""
    await start_fleet(fleet)
    fleet.workload.failing_executors.update(process.name for process in fleet.live_executors)
    await _begin_fault(fleet, signal)
    await asyncio.sleep(60)
    joined = fleet.launch_executor(version="1")
    fleet.workload.failing_executors.add(joined.name)
    for leader_count in (1, 2):  # each may move eight failing tenants as tests
        if leader_count == 2:
            await fleet.cluster.elect()
        await asyncio.sleep(90)
        # Tenants whose starts fail have no owner, and are tried in turn. Broken links do not stop
        # balancing, because overload breaks them too, and then the new host is the remedy.
        if signal.worker not in (StartWorker, LinkWorker):
            views = {view.executor: view for view in await fleet.operator.executors(NAMESPACE)}
            tests_max = 8 * leader_count + len(fleet.workload.revoked_tenants)
            fleet.require_at_most("tenants on the new host", views[joined.name].shards, tests_max)
    fleet.mark_event("the database is back")
    fleet.workload.failing_executors.clear()
    await require_work(fleet, signal.deadline_s)
    await require_work(fleet, 120)
    _require_parked(fleet, ())


_HOST_SCOPES: Final = (one_host, most_hosts, only_busy_host, new_release, everything)
_ALL_SCOPES: Final = (one_tenant, many_tenants, host_and_many_tenants, *_HOST_SCOPES)
SCOPES_BY_SIGNAL: Final = dict.fromkeys(SIGNALS, _ALL_SCOPES) | {
    # Reports of stores and links name no tenant.
    "store": _HOST_SCOPES,
    # Overload also breaks links and crashes processes, so a majority is never excluded for those.
    "link": (one_host, new_release, everything),
    "crash": (one_tenant, one_host, new_release, everything),
}
