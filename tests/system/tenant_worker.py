"""A worker that runs one task per tenant of a SQLite table, for `test_story.py`.

    python -m tests.system.tenant_worker FOLDER NAME URL...    with the coordinator
    python -m tests.system.tenant_worker FOLDER NAME           as before it, by a hash

A running tenant holds a file lock, so the kernel tells whether it runs twice. Each tenant appends
lines of a time, a worker and an event to FOLDER/TENANT.events.
"""

import asyncio
import contextlib
import fcntl
import os
import sqlite3
import sys
import time
from functools import partial
from pathlib import Path

from shard_coordinator import Executor
from shard_coordinator.wire.hashing import hashed

NAMESPACE = "tenants"
FIRST_FLEET = [f"worker-{number}" for number in range(4)]


def query(folder, statement, *arguments):
    with contextlib.closing(sqlite3.connect(folder / "tenants.db", timeout=30)) as db, db:
        return db.execute(statement, arguments).fetchall()


def tenant_ids(folder):
    return [tenant for (tenant,) in query(folder, "SELECT id FROM tenants")]


async def work(folder, name, tenant, set_load):
    events = os.open(folder / f"{tenant}.events", os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def note(event):
        os.write(events, f"{time.monotonic()} {name} {event}\n".encode())

    try:
        try:
            fcntl.flock(events, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            note("twice")
            raise
        note("start")
        while True:
            rows = query(folder, "SELECT load, is_broken FROM tenants WHERE id = ?", tenant)
            for load, is_broken in rows:
                if is_broken:
                    raise ConnectionError(f"the database of {tenant} refuses connections")
                set_load(load)  # real CPU use would depend on the machine's other work
            note("work")
            await asyncio.sleep(0.5)
    finally:
        try:
            await asyncio.sleep(0.2)  # a next owner that does not wait for this finds the lock
            note("stop")
        finally:
            os.close(events)


async def run_by_hash(folder, name):
    own = [tenant for tenant in tenant_ids(folder) if hashed(tenant, FIRST_FLEET) == name]
    await asyncio.gather(*(work(folder, name, tenant, lambda _: None) for tenant in own))


async def run_with_coordinator(folder, name, urls):
    keys = partial(tenant_ids, folder)
    executor = Executor(urls, namespace=NAMESPACE, name=name, host=name, capacity=1.0, keys=keys)

    @executor.task
    async def run_tenant(shard):
        await work(folder, name, shard.key, shard.set_load)

    async with executor:
        await executor.run_until_signalled()


if __name__ == "__main__":
    folder, name, *urls = sys.argv[1:]
    if urls:
        asyncio.run(run_with_coordinator(Path(folder), name, urls))
    else:
        asyncio.run(run_by_hash(Path(folder), name))
