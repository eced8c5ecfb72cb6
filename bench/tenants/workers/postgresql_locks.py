"""A worker on PostgreSQL's session advisory locks.

It releases the tenants above its exact share, and takes free locks up to that share. It checks each
second, and at once after a NOTIFY. `idle_session_timeout` is the lease of an unreachable worker.
"""

import asyncio
import time
from typing import Final

import asyncpg

from bench.tenants.workers.app import LEASE_S, App
from bench.tenants.workers.tasks import TenantTasks

MEMBERS: Final = """SELECT array_agg(pid ORDER BY backend_start) FROM pg_stat_activity
WHERE application_name = 'worker'"""
TAKE: Final = "SELECT id FROM unnest($1::bigint[]) id WHERE pg_try_advisory_lock(id) LIMIT $2"
RELEASE: Final = """SELECT count(pg_advisory_unlock(id)), pg_notify('fleet', '')
FROM unnest($1::bigint[]) id"""
LEAVE: Final = "SET application_name = 'gone'; SELECT pg_advisory_unlock_all(); NOTIFY fleet"
SETTINGS: Final = {"application_name": "worker", "idle_session_timeout": f"{LEASE_S}s"}
TIMEOUT_S: Final = 7
"""Short enough that the tasks stop before the server ends the session."""
ERRORS: Final = (
    OSError,
    asyncpg.PostgresError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,
)


async def run_session(db: asyncpg.Connection, tasks: TenantTasks) -> None:
    db.add_termination_listener(lambda _: tasks.wakeup.set())
    await db.add_listener("fleet", lambda *_: tasks.wakeup.set())
    await db.execute("NOTIFY fleet")
    while not tasks.is_exiting:
        sent_at = time.monotonic()
        members = await db.fetchval(MEMBERS)
        tasks.renew(sent_at)
        tenants, running = tasks.tenants(), tasks.running.keys()
        share = len(range(members.index(db.get_server_pid()), len(tenants), len(members)))
        listed = [key for key in running if key in tenants]
        if extra := [*(running - tenants), *listed[share:]]:
            await tasks.stop(extra)
            await db.execute(RELEASE, extra)
        if len(running) < share:
            rows = await db.fetch(TAKE, list(tenants - running), share - len(running))
            tasks.start(key for (key,) in rows)
        await tasks.wait_for_change()
    await tasks.stop(tasks.running)
    await db.execute(LEAVE)


async def main(app: App) -> None:
    tasks = TenantTasks(app)
    servers = ",".join(app.addresses.values())
    url = f"postgresql://bench@{servers}/postgres?target_session_attrs=primary"
    while not tasks.is_exiting:
        db = None
        try:
            db = await asyncpg.connect(
                url, server_settings=SETTINGS, timeout=TIMEOUT_S, command_timeout=TIMEOUT_S
            )
            await run_session(db, tasks)
        except ERRORS:
            await tasks.stop(tasks.running)
            if db is not None:
                db.terminate()
            await tasks.wait_for_change()


if __name__ == "__main__":
    asyncio.run(main(App()))
