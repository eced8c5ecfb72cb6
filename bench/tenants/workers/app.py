"""The application: a table of tenants, and the jobs of each.

A worker runs as `python -m MODULE FOLDER NAME ADDRESSES`. The addresses are a JSON object that maps
each server to the address at which this worker reaches it.
"""

import asyncio
import contextlib
import json
import os
import sqlite3
import struct
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

NAMESPACE: Final = "jobs"
LEASE_S: Final = 10
HEAVY_JOB_S: Final = 0.01
CORES_PER_WORKER: Final = 0.2
"""A heavy job computes for this part of its time and blocks for the rest, as under a CPU quota.
One of eight workers can thus be saturated on a machine with two cores."""
_CURSOR: Final = struct.Struct("d")

Guard = Callable[[], contextlib.AbstractContextManager[object]]
"""A system's check around each job. It yields False, or raises, to prevent the job."""


class Tenant(NamedTuple):
    period_s: float
    """The time between its jobs."""
    is_heavy: bool = False
    """Whether its jobs take time, and queue up while it does not run."""


def create_files(folder: Path, tenants: list[Tenant]) -> None:
    """Create the table, in which a tenant's ID is its index, and the files that workers write."""
    with contextlib.closing(sqlite3.connect(folder / "tenants.db")) as db, db:
        db.execute("CREATE TABLE tenants (id INTEGER PRIMARY KEY, period_s, is_heavy)")
        rows = [(key, *tenant) for key, tenant in enumerate(tenants)]
        db.executemany("INSERT INTO tenants VALUES (?, ?, ?)", rows)
    (folder / "records").touch()
    (folder / "cursors").write_bytes(_CURSOR.pack(0.0) * len(tenants))


class App:
    """One worker's application. It appends what it does to the file that `Ledger` reads."""

    def __init__(self) -> None:
        folder, self.name, addresses = sys.argv[1:]
        self.addresses: dict[str, str] = json.loads(addresses)
        self._db = sqlite3.connect(f"{folder}/tenants.db")
        self._records = os.open(f"{folder}/records", os.O_WRONLY | os.O_APPEND)
        self._cursors = os.open(f"{folder}/cursors", os.O_RDWR)
        self._tenants = {
            key: Tenant(*row) for key, *row in self._db.execute("SELECT * FROM tenants")
        }
        self.is_heavy = self._tenants[0].is_heavy
        self._record("up")

    def tenant_ids(self) -> list[int]:
        return [key for (key,) in self._db.execute("SELECT id FROM tenants")]

    async def run_tenant(self, key: int, guard: Guard) -> None:
        """Do the tenant's jobs until cancelled."""
        tenant = self._tenants[key]
        self._record("start", key)
        try:
            due_at = self._first_due_at(key, tenant)
            while True:
                await asyncio.sleep(due_at - time.monotonic())
                next_due_at = due_at + tenant.period_s
                with guard() as may_act:
                    if may_act is not False:
                        self._record("job", key, delay_s=time.monotonic() - due_at)
                        if tenant.is_heavy:
                            _compute()
                            os.pwrite(self._cursors, _CURSOR.pack(next_due_at), key * _CURSOR.size)
                due_at = next_due_at
        finally:
            self._record("stop", key)

    def _first_due_at(self, key: int, tenant: Tenant) -> float:
        if tenant.is_heavy:
            (saved,) = _CURSOR.unpack(os.pread(self._cursors, _CURSOR.size, key * _CURSOR.size))
            if saved:
                return float(saved)
        now = time.monotonic()
        offset_s = tenant.period_s * (key % 100) / 100  # spreads the tenants over the period
        return now + (offset_s - now) % tenant.period_s

    def _record(self, event: str, key: int = 0, delay_s: float = 0.0) -> None:
        line = f"{time.monotonic():.5f} {os.getpid()} {event} {key} {delay_s:.5f}\n"
        os.write(self._records, line.encode())


def _compute() -> None:
    ends_at = time.monotonic() + HEAVY_JOB_S
    cpu_end_s = time.process_time() + HEAVY_JOB_S * CORES_PER_WORKER
    while time.process_time() < cpu_end_s:
        pass
    time.sleep(max(0.0, ends_at - time.monotonic()))
