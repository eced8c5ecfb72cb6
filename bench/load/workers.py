"""A real worker of each system: `python -m bench.load.workers FOLDER SYSTEM NUMBER PORT...`."""

import asyncio
import contextlib
import mmap
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import asyncpg
import msgspec

from bench.load.jobs import NEVER, Jobs
from bench.load.scenes import LEASE_S, Scene, Setup
from bench.load.shedding import SHED_RATIO, Shedder
from bench.tenants.workers.app import NAMESPACE, Guard
from bench.tenants.workers.postgresql_locks import RELEASE, TAKE
from shard_coordinator import Executor, LoadRecorder, Shard

OURS: Final = "Ours"
SHEDDING: Final = "Shedding locks"
LOCKS: Final = "Locks"
QUEUE: Final = "Queue"

SCHEMA: Final = """CREATE UNLOGGED TABLE workers (pid int, busy float);
CREATE UNLOGGED TABLE tenants (id int PRIMARY KEY, due_at float) WITH (fillfactor = 30)"""
_READ_FLEET: Final = """WITH own AS (UPDATE workers SET busy = $1 WHERE pid = pg_backend_pid())
SELECT array_agg(pid ORDER BY busy, pid), min(busy),
    ARRAY(SELECT objid::int FROM pg_locks WHERE locktype = 'advisory')
FROM workers JOIN pg_stat_activity USING (pid)"""
_NEXT_JOB: Final = """SELECT id FROM tenants WHERE due_at <= $1
ORDER BY due_at LIMIT 1 FOR UPDATE SKIP LOCKED"""
_SHED_TOGETHER_MAX: Final = 4
"""More free locks than so many workers shed come from one that has gone, and are shared."""


class Progress:
    """The state of a run, in files that all of its processes map."""

    def __init__(self, folder: Path, jobs: Jobs) -> None:
        self.began_at: Final = _map_floats(folder / "began_at", len(jobs.due_at))
        self.jobs_done: Final = _map_floats(folder / "jobs_done", len(jobs.tenants))
        self.start_counts: Final = _map_floats(folder / "start_counts", len(jobs.tenants))
        self.is_throttled: Final = _map_floats(folder / "is_throttled", jobs.scene.workers * 2)
        self.is_up: Final = _map_floats(folder / "is_up", jobs.scene.workers * 2)
        self.moves_path: Final = folder / "moves"
        self.moves_path.touch()
        self._zero = _map_floats(folder / "zero", 1)

    @property
    def has_begun(self) -> bool:
        return self._zero[0] > 0.0

    def now(self) -> float:
        """The first call in any process starts this clock."""
        if not self.has_begun:
            self._zero[0] = time.monotonic()
        return time.monotonic() - self._zero[0]


def _map_floats(path: Path, count: int) -> memoryview[float]:
    with path.open("a+b") as file:
        file.truncate(8 * count)
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("d")


class App:
    """The tenants' work, which is the same for every system."""

    def __init__(self, folder: Path, number: int) -> None:
        self.number: Final = number
        self.setup: Final = msgspec.json.decode((folder / "setup").read_bytes(), type=Setup)
        self.jobs: Final = Jobs(Scene(self.setup))
        self.progress: Final = Progress(folder, self.jobs)
        self.used_s: dict[int, float] = defaultdict(float)
        self._overslept_s = 0.0

    def _next_job(self, tenant: int) -> int:
        return self.jobs.first[tenant] + int(self.progress.jobs_done[tenant])

    def due_at(self, tenant: int) -> float:
        return self.jobs.due_at[self._next_job(tenant)]

    def do_job(self, tenant: int) -> None:
        progress, job, size_s = self.progress, self._next_job(tenant), self.jobs.sizes_s[tenant]
        began_at = progress.began_at[job] = progress.now()
        following = self.jobs.after(tenant, job, began_at)
        progress.jobs_done[tenant] = following - self.jobs.first[tenant]
        nominal_s = 2 * size_s if progress.is_throttled[self.number] else size_s
        self.used_s[tenant] += nominal_s
        if self.setup.quota:
            cpu_end_s = time.thread_time() + size_s * self.setup.quota
            while time.thread_time() < cpu_end_s:
                pass
        else:  # a busy machine wakes the worker late, which must not add to its load
            time.sleep(max(0.0, nominal_s - self._overslept_s))
            self._overslept_s += progress.now() - began_at - nominal_s

    async def run_tenant(self, tenant: int, guard: Guard = contextlib.nullcontext) -> None:
        progress, started_at = self.progress, self.progress.now()
        if progress.start_counts[tenant]:
            with progress.moves_path.open("a") as moves:
                print(started_at, file=moves)
        progress.start_counts[tenant] += 1
        with guard():
            await asyncio.sleep(self.setup.start_s)
        while True:
            await asyncio.sleep(self.due_at(tenant) - progress.now())
            with guard():
                self.do_job(tenant)


async def run_kit(app: App, ports: list[str]) -> None:
    """The worker of docs/workers/tasks.md."""
    scene = app.jobs.scene
    executor = Executor(
        [f"127.0.0.1:{port}" for port in ports],
        namespace=NAMESPACE,
        name=f"w{app.number}",
        keys=lambda: list(app.jobs.tenants),
        recorder=LoadRecorder(),
        version=str(1 + app.number // scene.workers) if scene.has_versions else "",
    )

    @executor.task(owns_tasks=True)
    async def run_tenant(shard: Shard) -> None:
        await app.run_tenant(int(shard.key), shard.in_use)

    async with executor:
        await executor.run_until_signalled()


class LockWorker:
    """Holds an advisory lock per tenant. It checks each second, and at once after a NOTIFY."""

    def __init__(self, app: App, db: asyncpg.Connection, *, sheds: bool) -> None:
        self._app, self._db, self._sheds = app, db, sheds
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._shedder = Shedder(app.jobs.scene)
        self._checked_at = time.monotonic()

    async def run(self, should_exit: asyncio.Event) -> None:
        db, wakeup = self._db, asyncio.Event()
        await db.add_listener("fleet", lambda *_: wakeup.set())
        await db.execute("INSERT INTO workers VALUES (pg_backend_pid(), 0); NOTIFY fleet")
        while not should_exit.is_set():
            wakeup.clear()
            members, idlest_busy, locked = await db.fetchrow(_READ_FLEET, self._shedder.busy_ratio)
            if self._app.progress.has_begun or len(members) == self._app.jobs.scene.workers:
                await self._take_share(members, locked)
                if self._sheds and time.monotonic() >= self._checked_at + 1:
                    await self._shed(idlest_busy)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(wakeup.wait(), 1 - (time.monotonic() - self._checked_at) % 1)
        await db.execute("DELETE FROM workers WHERE pid = pg_backend_pid()")
        await self._release(list(self._tasks))

    async def _take_share(self, idlest_first: list[int], locked: Iterable[int]) -> None:
        tenants, pid = self._app.jobs.tenants, self._db.get_server_pid()
        free = sorted(set(tenants).difference(locked))
        share = len(tenants[sorted(idlest_first).index(pid) :: len(idlest_first)])
        room = share - len(self._tasks)
        if self._sheds and len(free) <= _SHED_TOGETHER_MAX * max(1, SHED_RATIO * share):
            room = len(free) if pid == idlest_first[0] else 0
        if room < 0 and not self._sheds:
            await self._release(list(self._tasks)[share:])
        if room > 0 and free:
            for (tenant,) in await self._db.fetch(TAKE, free, room):
                self._tasks[tenant] = asyncio.create_task(self._app.run_tenant(tenant))
                self._shedder.record_move(time.monotonic())

    async def _shed(self, idlest_busy: float) -> None:
        app, now = self._app, time.monotonic()
        self._shedder.record(self._tasks, app.used_s, now - self._checked_at)
        self._checked_at = now
        app.used_s.clear()
        behind_s = app.progress.now() - min(map(app.due_at, self._tasks), default=NEVER)
        if tenants := self._shedder.choose(behind_s, idlest_busy, now):
            self._shedder.record_move(now)
            await self._release(tenants)

    async def _release(self, tenants: list[int]) -> None:
        for tenant in tenants:
            self._tasks.pop(tenant).cancel()
        await self._db.execute(RELEASE, tenants)


async def run_queue(app: App, db: asyncpg.Connection, should_exit: asyncio.Event) -> None:
    """The lock on a tenant's row keeps its jobs in order."""
    await db.execute("BEGIN")
    while not should_exit.is_set():
        tenant = await db.fetchval(_NEXT_JOB, app.progress.now())
        if tenant is None:
            await asyncio.sleep(0.05)
            continue
        app.do_job(tenant)
        # A statement with parameters would need a round trip of its own.
        update = f"UPDATE tenants SET due_at = {app.due_at(tenant):f} WHERE id = {tenant:d}"  # noqa: S608
        await db.execute(f"{update}; COMMIT AND CHAIN")


async def main(folder: str, system: str, number: str, *ports: str) -> None:
    app = App(Path(folder), int(number))
    app.progress.is_up[app.number] = 1.0
    await asyncio.to_thread(sys.stdin.readline)  # the first workers begin together
    if system == OURS:
        await run_kit(app, list(ports))
        return
    timeouts = ("idle_session_timeout", "idle_in_transaction_session_timeout")
    db = await asyncpg.connect(
        f"postgresql://bench@127.0.0.1:{ports[0]}/postgres",
        server_settings=dict.fromkeys(timeouts, f"{LEASE_S}s"),
    )
    should_exit = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, should_exit.set)
    if system == QUEUE:
        await run_queue(app, db, should_exit)
    else:
        await LockWorker(app, db, sheds=system == SHEDDING).run(should_exit)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
