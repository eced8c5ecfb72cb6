"""Runs three workers, kills those that exceed their memory limit, and counts the lost time."""

import asyncio
import contextlib
import signal
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final, TextIO

from bench.hosts import Hosts, empty_hosts, running_node
from bench.memory.worker import HOSTS, LIMIT_MIB, NAMESPACE, RECORDS_FILE, SIZE_MIB_BY_TENANT
from bench.tenants.ledger import Ledger
from bench.web.servers import resident_bytes
from shard_coordinator import Operator
from tests.rig.web_servers import WAIT_S

POLL_S: Final = 0.03
SETTLED_S: Final = 5.0
TENANT_COUNT: Final = len(SIZE_MIB_BY_TENANT)


class Fleet:
    def __init__(self, system: str, hosts: Hosts, records: TextIO) -> None:
        self.hosts: Final = hosts
        self.ledger: Final = Ledger()
        self.killed_pids: Final[set[int]] = set()
        """The processes that exceeded the limit."""
        self._system = system
        self._records = records

    async def start(self, host: str) -> None:
        await self.hosts.start(host, ["bench.memory.worker", self._system])

    def count_working(self) -> int:
        """Return the number of tenants that have their rows in a live process."""
        self.ledger.read(self._records.read())
        return sum(self.ledger.counts[pid] for pid in self.hosts.pids.values())

    def shares_of_limit(self) -> dict[str, float]:
        """Return the resident memory of each live worker, as a share of the limit."""
        shares = {}
        for host, pid in self.hosts.pids.items():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
                shares[host] = resident_bytes(pid) / (LIMIT_MIB << 20)
        return shares

    async def settle(self) -> None:
        """Wait until all tenants work, and none has started for a while."""
        async with asyncio.timeout(2 * WAIT_S):
            while True:
                is_complete = self.count_working() == TENANT_COUNT
                if is_complete and time.monotonic() > self.ledger.last_start_at + SETTLED_S:
                    return
                await asyncio.sleep(POLL_S)

    async def enforce_limit(self, duration_s: float) -> float:
        """Kill workers above the limit for this long. Return the share of working time lost."""
        began_at = polled_at = time.monotonic()
        lost_s = 0.0
        while polled_at < began_at + duration_s:
            await asyncio.sleep(POLL_S)
            for host, share in self.shares_of_limit().items():
                if share > 1:
                    self.killed_pids.add(self.hosts.pids[host])
                    self.hosts.send_signal(host, signal.SIGKILL)
            now = time.monotonic()
            lost_s += (now - polled_at) * (1 - self.count_working() / TENANT_COUNT)
            polled_at = now
        return lost_s / (polled_at - began_at)

    async def count_parked(self) -> int:
        if not self.hosts.endpoints:
            return 0
        async with Operator(self.hosts.endpoints) as operator:
            return len([shard async for shard in operator.shards(NAMESPACE, state="parked")])


@contextlib.asynccontextmanager
async def running_fleet(folder: Path, system: str) -> AsyncIterator[Fleet]:
    """Yield a fleet at rest. No limit is enforced during this first start."""
    (folder / RECORDS_FILE).touch()
    with (folder / RECORDS_FILE).open() as records:
        async with (
            empty_hosts(folder) as hosts,
            contextlib.nullcontext() if system == "hashing" else running_node(hosts, NAMESPACE),
        ):
            fleet = Fleet(system, hosts, records)
            for host in HOSTS:
                await fleet.start(host)
            await fleet.settle()
            yield fleet
