"""Follows the steps of docs/backup.md on two clusters, beside a working fleet, in virtual time.

Each tenant has a task that writes through a fence, and a job that runs every minute without
retries. `Service` records what the workers really do, and `Recovery` is their operator.
"""

import asyncio
import contextlib
import itertools
import random
from collections import Counter, defaultdict

from shard_coordinator import Executor, Router, errors
from shard_coordinator.network.transport import TransportFailed
from shard_coordinator.testing import LocalCluster

NAMESPACE = "tenants"
LEASE_S = 10.0
HOSTS = ("h0", "h1", "h2")
WAYS_TO_MOVE = ("dns", "restarted", "replaced", "stopped first")


class Site(LocalCluster):
    """A cluster with its own ID, on the wall clock of `beside`."""

    def __init__(self, number, beside):
        super().__init__(seed=number, time_limit_s=3_000)
        self._ids, self._beside = itertools.count(10**6 * number), beside

    async def _boot(self):
        self._clock = (self._beside or self)._clock
        await super()._boot()

    def wall_s(self):
        return self._clock.wall_ms() / 1000


class DnsName:
    """A client's way to a cluster. With None, the client's process is dead."""

    def __init__(self, site):
        self.site = site

    async def request(self, method, url, **options):
        if self.site is None:
            raise TransportFailed("killed", was_sent=False)
        path = url.split("/", 3)[3]
        return await self.site.transport().request(method, f"{self.site.url}/{path}", **options)

    async def close(self):
        pass


class Service:
    """A table of tenants, their workers and their data. A drill has one of its own."""

    def __init__(self, tenants, rng):
        self.tenants, self.rng = list(tenants), rng
        self.broken, self.failing_jobs = set(), set()
        self.workers, self.continues = [], False
        self.holders, self.fence = defaultdict(dict), Counter()
        self.starts, self.runs, self.violations = 0, Counter(), []

    def start(self, site, name):
        self.workers.append(Worker(self, site, name))

    async def stop(self, workers):
        workers = list(workers)
        self.workers = [worker for worker in self.workers if worker not in workers]
        await asyncio.gather(*(worker.stop() for worker in workers))

    def owners(self, key):
        holders = self.holders[key].items()
        return [name for shard, name in holders if self.continues or shard.lease_left_s > 0]

    def running(self):
        return {key: name for key in self.holders for name in self.owners(key)}

    def is_complete(self):
        return self.running().keys() == {*self.tenants} - self.broken

    def write(self, shard):
        if len(self.owners(shard.key)) > 1:
            self.violations.append(f"{shard.key} has two owners: {self.owners(shard.key)}")
        if shard.epoch < self.fence[shard.key]:
            self.violations.append(f"the fence rejects the owner of {shard.key}")
        self.fence[shard.key] = max(shard.epoch, self.fence[shard.key])

    def repeated_runs(self):
        return [run for run, count in self.runs.items() if count > 1]


class Worker:
    def __init__(self, service, site, name):
        self.name, self.dns, self._ends = name, DnsName(site), asyncio.Event()
        rng = random.Random(service.rng.random())

        async def keys():
            return list(service.tenants)

        executor = Executor(
            site.endpoints,
            namespace=NAMESPACE,
            name=name,
            host=name.partition("-")[0],
            keys=keys,
            transport=self.dns,
            rng=rng,
            mint=lambda: f"{rng.getrandbits(64):x}",
        )

        @executor.task
        async def serve(shard):
            if shard.key in service.broken:
                raise ConnectionError("the database is down")
            service.holders[shard.key][shard] = name
            service.starts += 1
            try:
                while True:
                    with shard.in_use():
                        service.write(shard)
                    await asyncio.sleep(2)
            finally:
                del service.holders[shard.key][shard]

        @executor.job(cron="* * * * *", retries=0)
        async def report(shard, due):
            service.runs[shard.key, due.timestamp()] += 1
            if shard.key in service.failing_jobs:
                raise ConnectionError("the mail server hung up")

        self.life = asyncio.create_task(self._live(executor))

    async def _live(self, executor):
        async with executor:
            await self._ends.wait()

    async def stop(self):
        self._ends.set()
        await self.life


class Recovery(contextlib.AsyncExitStack):
    """Has the `main` cluster with a running `service`, and a `standby` with the first backup."""

    def __init__(self, folder, seed=0, tenants=12, on_lease_loss="stop"):
        super().__init__()
        self._policy = {"on_lease_loss": on_lease_loss}
        self.rng, self.backup = random.Random(seed), folder / "backup"
        self.service = Service((f"t{number}" for number in range(tenants)), self.rng)
        self.service.failing_jobs.add("t2")
        self.service.continues = on_lease_loss == "continue"
        self.main, self._numbers = None, itertools.count(1)

    async def __aenter__(self):
        self.main = await self.new_site()
        await self.main.operator().create_namespace(NAMESPACE, policy=self._policy)
        self.standby = await self.new_site()
        for host in HOSTS:
            self.service.start(self.main, host)
        await self.main.until(self.service.is_complete)
        self._router_dns = DnsName(self.main)
        router = Router(self.main.endpoints, namespace=NAMESPACE, transport=self._router_dns)
        self._router = await self.enter_async_context(router)
        await asyncio.sleep(3)
        await self.keep_current()
        return self

    async def __aexit__(self, *error):
        try:
            await self.service.stop(self.service.workers)
        finally:
            await super().__aexit__(*error)

    async def new_site(self):
        site = await self.enter_async_context(Site(next(self._numbers), self.main))
        await site.operator().delete_namespace(site.namespace)
        site.wire.latency_s = 0.002
        return site

    async def save(self):
        await self.main.operator().save_backup(self.backup, force=True)

    async def restore(self, **options):
        return await self.standby.operator().restore_backup(self.backup, replace=True, **options)

    async def keep_current(self):
        await self.save()
        await self.restore()

    async def operate(self):
        """Replace a tenant, pin another, and drain a host or none."""
        operator, service = self.main.operator(), self.service
        service.tenants[-1] = f"new{next(self._numbers)}"
        for host in HOSTS:
            await operator.undrain_host(NAMESPACE, host)
        await operator.pin_shard(
            NAMESPACE, "t1", self.rng.choice(service.workers).name, reason="test"
        )
        if self.rng.random() < 0.7:
            await operator.drain_host(NAMESPACE, self.rng.choice(HOSTS), force=True, reason="test")

    async def drill(self):
        """A worker with its own data tries the standby, and may fail or be killed."""
        await self.restore()
        rehearsal = Service(["only-in-drill", *self.service.tenants[1:]], self.rng)
        rehearsal.broken.update(self.rng.choice(((), ("t3",), rehearsal.tenants)))
        rehearsal.start(self.standby, self.rng.choice(("drill", self.service.workers[0].name)))
        await asyncio.sleep(self.rng.choice((5, 30, 70)))
        if self.rng.random() < 0.5:
            rehearsal.workers[0].dns.site = None
        await rehearsal.stop(rehearsal.workers)
        await asyncio.sleep(LEASE_S)
        if self.rng.random() < 0.5:  # or the main cluster is lost before the last step
            await self.keep_current()

    async def make_standby(self):
        """Restore before a switch, and do what a refusal says."""
        try:
            await self.restore(require_standby=True)
        except errors.Conflict as refusal:
            assert "mass-failure proceed" in refusal.detail  # noqa: PT017 - most restores succeed
            operator = self.standby.operator()
            await asyncio.sleep(1.5 * LEASE_S)
            if (await operator.namespace(NAMESPACE)).alarms:
                await operator.proceed_mass_failure(NAMESPACE, reason="they have stopped")
                await asyncio.sleep(1)
            await self.restore(require_standby=True)

    @contextlib.asynccontextmanager
    async def fleet_cut_off(self):
        """Begin a hold. After the block, offer the held shards a new worker, and end the outage."""
        service, fleet = self.service, list(self.service.workers)
        for worker in fleet:
            worker.dns.site = None
        await asyncio.sleep(2 * LEASE_S)
        yield
        service.start(self.main, "spare")
        await asyncio.sleep(9 * LEASE_S)
        for worker in fleet:
            worker.dns.site = self.main
        await asyncio.sleep(2 * LEASE_S)
        await service.stop(service.workers[-1:])

    async def switch(self, way, *, is_planned=True):
        if way == "stopped first":
            await self.service.stop(self.service.workers)
        if is_planned:
            await self.save()
            await self.make_standby()
            self.main.down()
        else:
            self.main.down()
            await asyncio.sleep(self.rng.choice((0, 0, 40)))
            await self.make_standby()
        self.main, self.standby = self.standby, self.main
        await self._move_workers(way, knows_runs=is_planned and way == "stopped first")
        self.standby.up()
        await self.standby.elect()  # as after a restart, its former executors get new leases

    async def lose_all_nodes(self, way):
        self.main.down()
        if way == "stopped first":
            await self.service.stop(self.service.workers)
        await asyncio.sleep(self.rng.choice((1, 40)))
        self.main = await self.new_site()
        await self.main.operator().restore_backup(self.backup)
        await self._move_workers(way, knows_runs=False)

    async def _move_workers(self, way, *, knows_runs):
        service, former = self.service, list(self.service.workers)
        suffix = self.rng.choice(("", f"-{next(self._numbers)}"))
        self._router_dns.site = self.main
        if service.continues and way != "dns":
            await service.stop(former)
        for number, host in enumerate(HOSTS):
            await asyncio.sleep(self.rng.uniform(0, 1))
            if way == "dns":
                former[number].dns.site = self.main
                continue
            if way == "restarted":
                await service.stop([former[number]])
            service.start(self.main, host + suffix)
        if self.rng.random() < 0.3:
            await asyncio.sleep(3)
            await self.main.elect()
        await asyncio.sleep(2 * LEASE_S)
        if way == "replaced":
            await service.stop(former)
        await self.main.until(service.is_complete)
        if way != "dns" and not knows_runs:
            await asyncio.sleep(3)
            service.runs = Counter(service.runs.keys())  # nobody knew of the runs since the backup

    async def check(self):
        service = self.service
        await self.main.until(service.is_complete)
        assert service.violations == []
        assert service.repeated_runs() == []
        assert not [worker.name for worker in service.workers if worker.life.done()]
        await self.main.until(lambda: service.running().items() <= self._routes().items())

    def _routes(self):
        return {key: owner.executor for key, owner in self._router.owners().items()}

    async def check_that_jobs_run(self):
        due = 60 * (self.main.wall_s() // 60 + 1)
        service, tenants = self.service, {*self.service.tenants} - self.service.broken
        await self.main.until(lambda: all(service.runs[key, due] for key in tenants), within_s=90)

    async def play(self, moves):
        """Draw procedures until the fleet has changed its cluster so many times."""
        while moves:
            step = self.rng.choice(("backup", "drill", "switch", "switch", "failure", "loss"))
            way = self.rng.choice(WAYS_TO_MOVE)
            print(f"{self.main.wall_s():.0f}: {step}, {way}")  # noqa: T201 - shown after a failure
            if self.rng.random() < 0.6:
                await self.operate()
            await asyncio.sleep(self.rng.choice((0, 5, 60)))
            if step == "backup":
                await self.keep_current()
            elif step == "drill":
                await self.drill()
            elif step == "loss":
                await self.lose_all_nodes(way)
            else:
                await self.switch(way, is_planned=step == "switch")
            moves -= step not in ("backup", "drill")
            await self.check()
        await self.check_that_jobs_run()
