"""The application: a table of tenants, and the jobs of each.

A worker runs as `python -m MODULE FOLDER NAME ADDRESSES`. The addresses are a JSON object that maps
each server to the address at which this worker reaches it.
"""

import asyncio
import contextlib
import json
import os
import sqlite3
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

NAMESPACE: Final = "jobs"
LEASE_S: Final = 10

Guard = Callable[[], contextlib.AbstractContextManager[object]]
"""A system's check around each job. It yields False, or raises, to prevent the job."""


class Tenant(NamedTuple):
    period_s: float
    """The time between its jobs."""


def create_files(folder: Path, tenants: list[Tenant]) -> None:
    """Create the table, in which a tenant's ID is its index, and the file that workers write."""
    with contextlib.closing(sqlite3.connect(folder / "tenants.db")) as db, db:
        db.execute("CREATE TABLE tenants (id INTEGER PRIMARY KEY, period_s)")
        rows = [(key, *tenant) for key, tenant in enumerate(tenants)]
        db.executemany("INSERT INTO tenants VALUES (?, ?)", rows)
    (folder / "records").touch()


class App:
    """One worker's application. It appends what it does to the file that `Ledger` reads."""

    def __init__(self) -> None:
        folder, self.name, addresses = sys.argv[1:]
        self.addresses: dict[str, str] = json.loads(addresses)
        self._db = sqlite3.connect(f"{folder}/tenants.db")
        self._records = os.open(f"{folder}/records", os.O_WRONLY | os.O_APPEND)
        self._tenants = {
            key: Tenant(*row) for key, *row in self._db.execute("SELECT * FROM tenants")
        }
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
                with guard() as may_act:
                    if may_act is not False:
                        self._record("job", key)
                due_at += tenant.period_s
        finally:
            self._record("stop", key)

    def _first_due_at(self, key: int, tenant: Tenant) -> float:
        now = time.monotonic()
        offset_s = tenant.period_s * (key % 100) / 100  # spreads the tenants over the period
        return now + (offset_s - now) % tenant.period_s

    def _record(self, event: str, key: int = 0) -> None:
        line = f"{time.monotonic():.5f} {os.getpid()} {event} {key}\n"
        os.write(self._records, line.encode())
