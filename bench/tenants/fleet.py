"""Starts and stops one system's workers, and waits for their tenants."""

import asyncio
import contextlib
import json
import signal
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Final, TextIO

from bench.tenants.ledger import Figures, Ledger
from bench.tenants.systems import HOST, Servers
from bench.tenants.workers.app import Tenant, create_files
from tests.rig.processes import Processes

EVEN_RATIO: Final = 0.85
"""A fleet is even if each worker has this part of an exact share. Hashing gets no closer."""
SETTLED_S: Final = 3.0
POLL_S: Final = 0.02
TIMEOUT_S: Final = 150.0


class Fleet:
    def __init__(
        self, folder: Path, servers: Servers, workers: Processes, records: TextIO, tenant_count: int
    ) -> None:
        self.servers: Final = servers
        self.workers: Final = workers
        self.tenant_count: Final = tenant_count
        self.ledger: Final = Ledger()
        self._folder = folder
        self._records = records

    @property
    def names(self) -> list[str]:
        return list(self.workers.running)

    @property
    def counts(self) -> list[int]:
        """The number of tenants on each worker."""
        return [self.ledger.counts[pid] for pid in self.workers.pids]

    def fullest(self) -> str:
        return max(zip(self.counts, self.names, strict=True))[1]

    def read_records(self) -> None:
        self.ledger.read(self._records.read())

    def begin_scene(self) -> Figures:
        """Return the figures that count from now on."""
        self.read_records()
        self.ledger.figures = Figures()
        return self.ledger.figures

    async def start(self, *names: str, relay_ports: Sequence[int] = ()) -> float:
        """Start workers, and return the time at which the last had finished its imports."""
        servers, up_at = self.servers, self.ledger.up_at
        ports = zip(servers.ports, relay_ports or servers.ports, strict=True)
        addresses = json.dumps({f"{HOST}:{port}": f"{HOST}:{relay}" for port, relay in ports})
        environment = {"TMPDIR": str(self._folder), **servers.worker_environment}
        argv = ["/usr/bin/env", *map("=".join, environment.items()), sys.executable]
        argv += ["-m", f"bench.tenants.workers.{servers.worker_module}", str(self._folder)]
        pids = [(await self.workers.start(name, [*argv, name, addresses])).pid for name in names]
        await self.wait_until(lambda: all(pid in up_at for pid in pids))
        return max(up_at[pid] for pid in pids)

    async def stop(self, *names: str) -> None:
        for name in names:
            self.workers.send_signal(name, signal.SIGTERM)
        for name in names:
            await self.workers.close_stdin_and_wait(name, TIMEOUT_S)

    async def kill(self, name: str) -> None:
        pid, killed_at = self.workers.running[name].pid, time.monotonic()
        await self.workers.kill(name)
        self.read_records()
        self.ledger.record_loss(pid, killed_at)

    async def wait_until(self, condition: Callable[[], bool], timeout_s: float = TIMEOUT_S) -> None:
        async with asyncio.timeout(timeout_s):
            self.read_records()
            while not condition():
                await asyncio.sleep(POLL_S)
                self.read_records()

    async def wait_until_all_run(self) -> float:
        """Return when the last tenant started."""
        await self.wait_until(lambda: sum(self.counts) == self.tenant_count)
        return self.ledger.last_start_at

    async def wait_until_even(self, timeout_s: float) -> float:
        """Return when the fleet became even; infinity if it did not."""
        least = EVEN_RATIO * self.tenant_count / len(self.names)
        try:
            await self.wait_until(lambda: min(self.counts) >= least, timeout_s)
        except TimeoutError:
            return float("inf")
        return self.ledger.last_start_at

    async def settle(self) -> None:
        """Wait until no tenant has started for a while, and all run."""
        with contextlib.suppress(TimeoutError):  # slow balancing is no failure
            await self.wait_until(lambda: time.monotonic() > self.ledger.last_start_at + SETTLED_S)
        await self.wait_until_all_run()


@contextlib.asynccontextmanager
async def empty_fleet(
    folder: Path, servers: Servers, tenants: list[Tenant]
) -> AsyncIterator[Fleet]:
    """Yield a fleet without workers. Those that it starts are killed when the context exits."""
    create_files(folder, tenants)
    with (folder / "records").open() as records:
        async with Processes(folder) as workers:
            yield Fleet(folder, servers, workers, records, len(tenants))
