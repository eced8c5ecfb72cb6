"""Runs workers that are made from a page's code, and writes to them during three faults."""

import asyncio
import contextlib
import itertools
import re
import sqlite3
import types
from dataclasses import dataclass, field

import psycopg

from shard_coordinator import ShardCoordinatorError
from tests.docs.pages import ROOT

KEY = "ann"
OUTAGE_S = 35  # longer than a call's timeout
WRITE_INTERVAL_S = 0.3


class NotConfirmedError(Exception):
    """A write has failed in a way that the library does not report."""


@contextlib.asynccontextmanager
async def in_background(coroutine):
    task = asyncio.create_task(coroutine)
    try:
        yield
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


class SqliteFile:
    """A database for the examples that are written for SQLite. Its outage is a lock."""

    def __init__(self, path):
        self._path, self._is_locked = path, False

    def connect(self, _name=None):
        return sqlite3.connect(self._path, timeout=0 if self._is_locked else 60)  # in real time

    def query(self, statement):
        with contextlib.closing(sqlite3.connect(self._path, timeout=60)) as database, database:
            return database.execute(statement).fetchall()

    @contextlib.contextmanager
    def locked(self):
        with contextlib.closing(sqlite3.connect(self._path, timeout=60)) as database:
            database.execute("BEGIN EXCLUSIVE")
            self._is_locked = True
            yield
            self._is_locked = False


@dataclass
class Ledger:
    """The numbers of the writes that were sent, and of those that were confirmed."""

    sent: list[int] = field(default_factory=list)
    confirmed: list[int] = field(default_factory=list)

    def check_count(self, count):
        assert len(self.confirmed) <= count <= len(self.sent)

    def check_items(self, items):
        """Each confirmed write is there, and none is there twice."""
        numbers = [int(item) for item in items]
        assert set(self.confirmed) <= set(numbers) <= set(self.sent)
        assert len(numbers) == len(set(numbers))


class Site:
    def __init__(self, cluster, stack, admin, login):
        self.cluster, self.enter, self._admin = cluster, stack.enter_async_context, admin
        self.url = "postgresql://{user}:{password}@{host}:{port}/fence".format(**login)
        self.killed = set()
        """The names of the executors that were killed."""

    def run(self, page, *blocks, **names):
        """Execute a page's blocks on our database and cluster, and return their globals.

        A block is given by its name, by its heading, or by the file under which the page says to
        save it.
        """
        text = (ROOT / page).read_text()
        names = {"endpoints": self.cluster.endpoints, "__name__": __name__} | names
        for block in blocks:
            if block.startswith("#"):
                start = rf"\n{block}\n.*?```python"
            else:
                start = rf"as\s`{block}`[^`]*```python" if "." in block else f"```python {block}"
            source = re.search(start + r"\n(.*?)```", text, re.DOTALL)[1]
            source = re.sub(r'"sqlite:///.*?"', repr(self.url), source)
            source = source.replace('"local://"', "endpoints")
            exec(compile(source, f"{page}:{block}", "exec"), names)  # noqa: S102 - our own page
        names["time"] = types.SimpleNamespace(time=self.cluster.time)
        return names

    def query(self, statement):
        with psycopg.connect(self.url, autocommit=True) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def saved(self, key=KEY):
        return dict(self.query("SELECT state_key, value::jsonb FROM shard_state"))[key]

    async def all_messages_arrive(self):
        while self.query("SELECT id FROM shard_message LIMIT 1"):  # noqa: ASYNC110 - nothing notifies
            await asyncio.sleep(5)

    async def open(self, namespace, **options):
        """Create the namespace, and return a router for it."""
        await self.cluster.create_namespace(namespace, **options)
        return await self.enter(self.cluster.router(namespace=namespace))

    @contextlib.contextmanager
    def _without_postgresql(self):
        self._admin.execute("ALTER DATABASE fence ALLOW_CONNECTIONS false")
        self._admin.execute(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE datname = 'fence'"
        )
        yield
        self._admin.execute("ALTER DATABASE fence ALLOW_CONNECTIONS true")

    async def live_through_faults(self, namespaces, start, write, *, shard=KEY, outage=None):
        """Call `write(number)` all the time, while the shard's owner is drained and then killed.

        `start()` starts a worker, which has an executor in each of the namespaces. At the end,
        PostgreSQL is down for a while. For another database, pass a context manager as `outage`.
        """
        cluster, ledger, workers = self.cluster, Ledger(), []
        operator, main = cluster.operator(), namespaces[0]

        async def executors():
            return {(n, one.executor) for n in namespaces for one in await operator.executors(n)}

        async def add_worker():
            before = await executors()
            await start()
            while len(added := await executors() - before) < len(namespaces):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            workers.append(dict(added))

        def owner():
            return next(one for one in workers if one[main] == cluster.owners(main)[shard])

        async def write_one(number):
            ledger.sent.append(number)
            try:
                await write(number)
            except ShardCoordinatorError, NotConfirmedError:
                return
            ledger.confirmed.append(number)

        async def write_all_the_time():
            room = asyncio.Semaphore(3)
            for number in itertools.count(1):
                await room.acquire()
                tasks.create_task(write_one(number)).add_done_callback(lambda _: room.release())
                await asyncio.sleep(WRITE_INTERVAL_S)

        async def until_writes_succeed():
            later = len(ledger.sent) + 3
            await cluster.until(lambda: max(ledger.confirmed, default=0) > later, within_s=120)

        for _ in range(3):
            await add_worker()
        async with asyncio.TaskGroup() as tasks:
            writer = tasks.create_task(write_all_the_time())
            await until_writes_succeed()

            drained = owner()
            for namespace, name in drained.items():
                await operator.drain_executor(namespace, name, reason="test")
            await cluster.until(
                lambda: cluster.owners(main).get(shard) not in {None, drained[main]}
            )
            await until_writes_succeed()
            sent = set(ledger.sent)
            await cluster.until(lambda: sent <= set(ledger.confirmed))  # a drain fails no write

            count = len(ledger.confirmed)
            await cluster.until(lambda: len(ledger.confirmed) > count)  # just after an answer
            for namespace, name in owner().items():
                self.killed.add(name)
                await cluster.kill(name, namespace=namespace)
            await add_worker()
            await until_writes_succeed()

            with outage or self._without_postgresql():
                last_before = len(ledger.sent)
                await cluster.advance(OUTAGE_S)
                confirmed_in_outage = [one for one in ledger.confirmed if one > last_before]
            assert confirmed_in_outage == []
            await until_writes_succeed()
            writer.cancel()
        return ledger
