"""A fleet in virtual time that runs the code and commands of docs/adoption.md beside old processes.

The processes themselves record which tenants they run. The coordinator's view is never consulted.
"""

import asyncio
import contextlib
import itertools
import random
import re
import shlex
import zlib
from collections import Counter
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from unittest import mock

from shard_coordinator import Executor, errors
from tests.client.cli_run import run_shardctl
from tests.docs.pages import ROOT
from tests.fleet.process import SwitchableTransport

PAGE = (ROOT / "docs/adoption.md").read_text()
BLOCKS = dict(re.findall(r"```\w+ (\S+)\n(.*?)```", PAGE, re.DOTALL))
OLD, RESTRICTED, UNRESTRICTED = "old", "restricted", "unrestricted"
JOIN_TIMEOUT_S = 120
"""Replaces the page's two hours, which take too long to simulate."""


async def shardctl(*arguments):
    """Run a command's requests on this event loop, which alone can reach a `LocalCluster`."""
    body, task = Future(), Future()

    def run_on_this_loop(coroutine):
        body.set_result(coroutine)
        return task.result().result()

    with mock.patch("asyncio.run", run_on_this_loop), ThreadPoolExecutor(1) as thread:
        command = thread.submit(run_shardctl, *arguments)
        wait([body, command], return_when=FIRST_COMPLETED)  # blocks, so no virtual time passes
        if body.done():
            running = asyncio.create_task(body.result())
            try:
                await asyncio.wait([running])
            finally:
                task.set_result(running)
        return command.result()


class Process:
    """An old process, or the page's worker."""

    def __init__(self, fleet, name, kind):
        self.fleet, self.name, self.kind = fleet, name, kind
        self.running = set()
        self._rng = random.Random(fleet.rng.random())
        self._transport = SwitchableTransport(fleet.cluster.transport())
        self._signalled = asyncio.Event()
        self.task = asyncio.create_task(self._run_old() if kind == OLD else self._run_worker())

    async def stop(self):
        self._signalled.set()
        await self.task

    def kill(self):
        """From now on, the process neither works nor reaches the coordinator."""
        self._transport.is_up = False
        self.running.clear()
        self._signalled.set()

    def _record_start(self, key):
        if self._transport.is_up:
            if any(key in process.running for process in self.fleet.processes.values()):
                self.fleet.ran_twice.add(key)
            self.running.add(key)

    async def _run_old(self):
        while not self._signalled.is_set():
            own = {key for key in self.fleet.tenants if self.fleet.old_owner(key) == self.name}
            for key in own - self.running:
                self._record_start(key)
            self.running &= own
            await asyncio.sleep(1)
        self.running.clear()

    async def _run_worker(self):
        page = self.fleet.load("worker")
        page |= {"Executor": self._create_executor, "run_tenant": self._run_tenant}
        try:
            await page["run_worker"](
                self.fleet.cluster.endpoints, self.name, restricted=self.kind == RESTRICTED
            )
        except errors.TimedOut:
            if self._transport.is_up:  # else it was killed before it had joined
                raise

    def _create_executor(self, endpoints, **options):
        """Give the executor its own host, connection and signal, and simulated loads."""
        del options["recorder"]
        executor = Executor(
            endpoints,
            **options,
            loads=lambda: {key: self.fleet.tenants.get(key, 0.0) for key in self.running},
            capacity=1.0,
            host=self.name,
            lock_dir=None,
            transport=self._transport,
            rng=self._rng,
            mint=lambda: self._rng.randbytes(8).hex(),
        )
        executor.run_until_signalled = self._signalled.wait
        return executor

    async def _run_tenant(self, shard):
        self._record_start(shard.key)
        try:
            while True:
                with shard.in_use():
                    await asyncio.sleep(0.05)
                    if shard.key in self.fleet.revoked:
                        raise PermissionError("the tenant's token is revoked")
                await asyncio.sleep(10)
        finally:
            self.running.discard(shard.key)


class AdoptingFleet:
    """Begins with old processes. A tenant signs up every 20 s, and one is deleted every minute."""

    def __init__(self, cluster, seed, size=4, tenant_count=40):
        self.cluster, self.rng = cluster, random.Random(seed)
        self.names = [f"worker-{number}" for number in range(size)]
        keys = [f"org-{number}" for number in range(tenant_count)]
        # By key, the load. The first worker has the most, so that balancing moves tenants.
        self.tenants = {
            key: (0.9 if self.old_owner(key) == "worker-0" else 0.2) * size / tenant_count
            for key in keys
        }
        self.revoked = set(keys[::20])
        self.is_table_down = False
        self.ran_twice = set()
        self.longest_pause_s = Counter()
        """By healthy tenant, while the process that the old rule picks for it was running."""
        self.processes, self._killed = {}, []

    @contextlib.asynccontextmanager
    async def running(self):
        for name in self.names:
            self.start(name, OLD)
        tasks = [asyncio.create_task(job) for job in (self._change_table(), self._time_pauses())]
        try:
            yield self
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*map(Process.stop, [*self.processes.values(), *self._killed]))

    async def _change_table(self):
        for number in itertools.count():
            await asyncio.sleep(20)
            self.tenants[f"signup-{number}"] = 0.001
            if number % 3 == 2:
                del self.tenants[f"signup-{number - 2}"]

    async def _time_pauses(self):
        pauses = Counter()
        while True:
            await asyncio.sleep(1)
            paused = (key for key in self.paused() if self.old_owner(key) in self.processes)
            pauses = Counter({key: pauses[key] + 1 for key in paused})
            self.longest_pause_s |= pauses

    def old_owner(self, key):
        return self.names[zlib.crc32(key.encode()) % len(self.names)]

    async def _tenant_keys(self):
        if self.is_table_down:
            raise ConnectionError("cannot connect to the database")
        return list(self.tenants)

    def owners(self):
        return {key: name for name, one in self.processes.items() for key in one.running}

    def paused(self):
        """Return the healthy tenants that run nowhere."""
        return self.tenants.keys() - self.owners().keys() - self.revoked

    def moved(self):
        """Return the tenants that run elsewhere than by the old rule."""
        return {key for key, name in self.owners().items() if name != self.old_owner(key)}

    def names_of(self, kind):
        return [name for name in self.names if self.processes[name].kind == kind]

    def load(self, block):
        """Execute one of the page's Python blocks, and return its globals."""
        page = {"old_owner": self.old_owner, "tenant_keys": self._tenant_keys}
        exec(compile(BLOCKS[block], f"adoption.md:{block}", "exec"), page)  # noqa: S102
        return page

    async def run(self, block):
        """Run one of the page's shell blocks, and return what it prints."""
        script = BLOCKS[block].replace("\\\n", "").replace("$API", self.cluster.url)
        output = ""
        for line in script.replace(" 2h", f" {JOIN_TIMEOUT_S}s").splitlines():
            result = await shardctl(*shlex.split(line, comments=True)[1:])
            assert result.status == 0, result.err
            output += result.out + result.err
        return output

    def start(self, name, kind):
        self.processes[name] = Process(self, name, kind)

    async def replace(self, name, kind):
        await self.processes[name].stop()
        del self.processes[name]
        await asyncio.sleep(self.rng.uniform(0, 5))
        self.start(name, kind)

    async def crash(self, name, down_s):
        process = self.processes.pop(name)
        process.kill()
        self._killed.append(process)
        await asyncio.sleep(down_s)
        self.start(name, process.kind)
