"""Follows the rolling maintenance of docs/draining.md on a drawn fleet, in virtual time.

Two or three services share the hosts. The recipe is judged only by what their workers really run: a
host has harmed tenants if one that worked there now fails elsewhere, or was never stopped. A bad
update cuts each maintained host off from the database, or a web worker from the others.
"""

import asyncio
import contextlib
import random
from dataclasses import dataclass

from shard_coordinator import Executor, errors
from shard_coordinator.cli import hosts, waits
from shard_coordinator.cli.invocation import Settings
from shard_coordinator.cli.session import Session
from shard_coordinator.network.transport import TransportFailed
from shard_coordinator.wire.traffic import Traffic
from tests.fleet.process import SwitchableTransport

MAINTENANCE_S = 70
FAULTS = ("outage", "outage", "lost_source", "lost_target", "blip", "slow_starts", "none")
EVERYDAY = ("none", "messages", "streams", "jobs", "broken_report")


async def drain_with_curl(cluster, host):
    """Repeat the request as the recipe does, and return whether it has succeeded."""
    url = f"{cluster.url}/v1/hosts/{host}/drain?wait=60s&strict=true"
    while True:
        with contextlib.suppress(TransportFailed):
            transport = cluster.transport()
            response = await transport.request("POST", url, headers={}, body=None, timeout_s=90)
            if response.status not in (202, 503, 504):
                assert response.status == 200 or b"drain_failed" in response.body, response.body
                return response.status == 200
        await asyncio.sleep(1)


async def drain_with_shardctl(cluster, host):
    session = Session(Settings(tuple(cluster.endpoints)), cluster.operator())
    await session.fetch(hosts.change(host, "drain"))
    return await waits.wait_host_drained(session, host, timeout_s=600, is_strict=True) == 0


async def undrain(cluster, host):
    await cluster.operator().connection.send(hosts.change(host, "undrain"), timeout_s=30)


@dataclass
class Service:
    """A namespace and its workers. `shape` is a `Start` of drains.py."""

    name: str
    shape: str
    tenants: int
    fail_s: float
    start_s: float = 0.1
    is_database_down: bool = False
    broken: int = 0
    """So many of the first tenants never work."""
    reconnecting: int = 0
    """So many of the last ones lose their connection every 25 s."""
    everyday: str = "none"
    """1 % of the `messages` raise, `streams` reconnect twice an hour, 2 % of the runs of `jobs`
    fail, or a `broken_report` always does."""

    def __post_init__(self):
        self.working = {}  # the host of each tenant that is connected
        self.failed = set()  # the tenants whose last attempt to connect has failed
        self.cut_off = set()  # the hosts that cannot reach the database
        self._workers = {}

    def launch(self, cluster, host, rng):
        link, ended = SwitchableTransport(cluster.transport()), asyncio.Event()
        executor = Executor(
            cluster.endpoints,
            namespace=self.name,
            name=host,
            host=host,
            transport=link,
            rng=random.Random(rng.random()),
            traffic=self._traffic_of(host),
        )

        async def connection(shard):
            with shard.in_use() if self.shape == "block" else contextlib.nullcontext():
                await self._connect(shard.key, host)
            if link.is_up:
                self.working[shard.key] = host
            try:
                yield
            finally:
                if link.is_up:
                    del self.working[shard.key]

        async def task(shard):
            async with contextlib.asynccontextmanager(connection)(shard):
                if int(shard.key) < self.tenants - self.reconnecting:
                    await self._serve(shard, rng)
                await asyncio.sleep(25)
                raise ConnectionResetError("the server closed the connection")

        async def report(_shard):
            if self.everyday == "broken_report" or rng.random() < 0.02:
                raise KeyError("a missing template")

        async def life():
            with contextlib.suppress(errors.ShardCoordinatorError):  # a killed one cannot leave
                async with executor:
                    await ended.wait()

        executor.shard(connection) if self.shape == "setup" else executor.task(task)
        if self.everyday == "jobs":
            executor.job(every=30, retries=0)(report)
        elif self.everyday == "broken_report":
            executor.job(every=3600)(report)
        self._workers[host] = link, ended, asyncio.create_task(life())

    def _traffic_of(self, _host):
        return None

    async def _serve(self, shard, rng):
        while self.everyday == "messages":
            await asyncio.sleep(rng.expovariate(1 / 60))
            with shard.in_use():
                if rng.random() < 0.01:
                    raise ValueError("a malformed message")
        if self.everyday == "streams":
            await asyncio.sleep(rng.expovariate(1 / 1800))
            raise ConnectionResetError("the server closed the stream")
        await asyncio.Event().wait()

    async def _connect(self, key, host):
        if self.is_database_down or host in self.cut_off or int(key) < self.broken:
            await asyncio.sleep(self.fail_s)
            self.failed.add(key)
            raise ConnectionError("cannot connect")
        await asyncio.sleep(self.start_s)
        self.failed.discard(key)

    def working_on(self, host):
        return {key for key, owner in self.working.items() if owner == host}

    def kill(self, host):
        """Return the tenants that it was running."""
        link, ended, _ = self._workers[host]
        link.is_up, keys = False, self.working_on(host)
        ended.set()
        self.working = {key: owner for key, owner in self.working.items() if owner != host}
        return keys

    async def stop(self, host):
        _, ended, life = self._workers[host]
        ended.set()
        await life


@dataclass
class WebService(Service):
    """Its workers report as the middleware does. A shard starts even where its requests fail."""

    cut_off_from: str = "store"
    """Or from `peers`."""

    def _traffic_of(self, host):
        now, worked_at, failing_since = asyncio.get_running_loop().time, None, {}

        def report():
            nonlocal worked_at, failing_since
            failing = sorted(self.cut_off - {host}) if self.cut_off_from == "peers" else []
            if self.is_database_down or (self.cut_off_from == "store" and host in self.cut_off):
                failing.append("store")
            else:
                worked_at = now()
            failing_since = {name: failing_since.get(name, now()) for name in failing}
            ages = {name: now() - since for name, since in failing_since.items()}
            return Traffic(
                store_worked_s=None if worked_at is None else now() - worked_at,
                store_failing_s=ages.pop("store", None),
                unreachable=ages,
            )

        return report

    async def _connect(self, _key, _host):
        await asyncio.sleep(self.start_s)


class Maintenance:
    def __init__(self, cluster, seed):
        self.cluster, self.rng = cluster, random.Random(seed)
        rng = self.rng
        self.hosts = [f"h{number}" for number in range(rng.randint(3, 4))]
        self.services = [
            Service(
                name,
                shape=rng.choice(["setup", "block", "hidden"]),
                tenants=rng.choice(sizes),
                fail_s=rng.choice([0.05, 0.05, 1, 5, 25]),
                broken=rng.randint(0, 2),
                reconnecting=rng.randint(0, 2),
            )
            for name, sizes in (("orders", [30, 60, 300]), ("billing", [24]))
        ]
        self.drain = rng.choice([drain_with_curl, drain_with_shardctl])
        self.faults = [
            (rng.choice(FAULTS), rng.choice(self.hosts), service)
            for service in rng.sample(self.services, rng.randint(1, 2))
        ]
        self.has_elections = rng.random() < 0.5
        for service in self.services:
            service.everyday = rng.choice(EVERYDAY)
        self.updated = []
        self.bad_update_for = None
        kind = rng.choice(["faults", "faults", "large", "bad_update"])
        if kind == "large":
            self.faults, self.services[0].tenants = [], 1000
        elif kind == "bad_update":
            self.faults, self.bad_update_for = [], rng.choice(self.services)
            self.hosts = [f"h{number}" for number in range(rng.randint(4, 6))]
        self.worker_start_s = 3
        self._draw_web_service(random.Random(f"web {seed}"))

    def _draw_web_service(self, rng):
        """It gets no outage, which would stop its tenants with or without a drain."""
        if rng.random() < 0.5:
            return
        web = WebService("shop", "setup", 32, 0, cut_off_from=rng.choice(["store", "peers"]))
        self.services.append(web)
        self.worker_start_s = rng.choice([3, 25])
        if self.bad_update_for:
            self.bad_update_for = web
        else:
            fault = rng.choice(["blip", "lost_target", "slow_starts"])
            self.faults.append((fault, rng.choice(self.hosts), web))

    def __repr__(self):
        return f"{self.drain.__name__}, {self.faults}, {self.services}, {self.has_elections=}"

    async def run(self):
        """Return the host at which the recipe has stopped, or None."""
        for service in self.services:
            await self.cluster.operator().create_namespace(
                service.name, kind="fixed", shard_count=service.tenants
            )
            for host in self.hosts:
                service.launch(self.cluster, host, self.rng)
        await asyncio.sleep(self.rng.uniform(120, 200))
        elections = asyncio.create_task(self._elect())
        try:
            for host in self.hosts:
                if not await self._maintain(host):
                    if self.bad_update_for:
                        await self._await_recovery(self.bad_update_for)
                    return host
            return None
        finally:
            elections.cancel()
            for service in self.services:
                for host in self.hosts:
                    service.kill(host)
            await asyncio.gather(*(one.stop(host) for one in self.services for host in self.hosts))

    async def _await_recovery(self, service):
        """Every sound tenant comes to work by itself, and the first bad host can be drained."""
        down = {str(key) for key in range(service.broken, service.tenants)}
        self.has_elections = False
        for _ in range(300):
            down -= {key for key, host in service.working.items() if host not in service.cut_off}
            if not down:
                break
            await asyncio.sleep(1)
        assert not down, f"{len(down)} tenants do not work: {self}"
        for host in self.updated[1:]:  # a strict drain fails beside another host that is backed off
            await self.cluster.operator().connection.send(hosts.change(host, "drain"), timeout_s=30)
        assert await self.drain(self.cluster, self.updated[0]), self

    async def _elect(self):
        while self.has_elections:
            await asyncio.sleep(self.rng.uniform(0, 3))
            await self.cluster.elect()
            await asyncio.sleep(self.rng.uniform(15, 70))

    async def _maintain(self, host):
        worked = [(service, service.working_on(host)) for service in self.services]
        lost = [self._inject(fault, host, one) for fault, at, one in self.faults if at == host]
        if goes_on := await self.drain(self.cluster, host):
            assert not any(one.working_on(host) for one in self.services), f"not empty: {self}"
            await asyncio.gather(*(service.stop(host) for service in self.services))
            await asyncio.sleep(MAINTENANCE_S)
            self.updated.append(host)
            if self.bad_update_for:
                self.bad_update_for.cut_off.add(host)
            for service in self.services:
                service.launch(self.cluster, host, self.rng)
            await asyncio.sleep(self.worker_start_s)
            goes_on = await self.drain(self.cluster, host)
        harmed = [keys & one.failed for one, keys in worked if one.is_database_down]
        if not self.bad_update_for:
            assert goes_on != any([*lost, *harmed]), f"{host}: {lost=} {harmed=}; {self}"
        if goes_on:
            await undrain(self.cluster, host)
        return goes_on

    def _inject(self, fault, host, service):
        """Return the tenants of the host that lose their state."""
        later = asyncio.get_running_loop().call_later
        if fault in ("outage", "blip"):
            service.is_database_down = True
        if fault == "blip":
            later(2, setattr, service, "is_database_down", False)
        elif fault == "slow_starts":
            service.start_s = self.rng.choice([8, 90])
        elif fault == "lost_target":
            other = self.rng.choice([one for one in self.hosts if one != host])
            later(self.rng.uniform(0.5, 3), service.kill, other)
            later(30, service.launch, self.cluster, other, self.rng)
        return service.kill(host) if fault == "lost_source" else set()
