"""`SqlStore` under real uvicorn processes, through a crash, a freeze and a database outage.

Server "a" starts first, and so owns the keys. Set OUTAGE_S for a longer outage.
"""

import asyncio
import contextlib
import json
import os
import signal
import sqlite3
import time

import psycopg
import pytest

from shard_coordinator import Operator, shard_for
from tests.asgi import store_databases
from tests.client.fencing.databases import Database, run_on_databases
from tests.ports import free_port
from tests.rig.web_servers import Servers
from tests.waiting import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(300),
    run_on_databases("sqlite", "postgresql"),
]

OUTAGE_S = float(os.environ.get("OUTAGE_S", "12"))  # above the store's `timeout_s`
RESPONDS_FIRST = {"RESPONDS_FIRST": "yes"}


postgresql, database = store_databases.postgresql, store_databases.database


class Service:
    def __init__(self, servers: Servers, operator: Operator, http, database: Database):
        self.servers, self.operator, self.http, self.database = servers, operator, http, database

    async def start(self, name, **variables):
        login = self.database.login
        if self.database.kind == "sqlite":
            url = f"sqlite:///{login['database']}"
        else:
            url = "postgresql://{user}:{password}@{host}:{port}/fence".format(**login)
        app, variables = "tests.asgi.stored_app:create_app", variables | {"STORE_URL": url}
        await self.servers.start_uvicorn(
            name, free_port(), app, "--factory", WORKER=name, **variables
        )

    async def count(self, key, *, via, waits=False):
        """Return the new count, or None after an error."""
        url = f"{self.servers.urls[via]}/k/{key}?waits={waits}"
        async with self.http.post(url) as response:
            return (await response.json())["count"] if response.status == 200 else None

    def saved(self):
        rows = self.database.execute("SELECT state_key, value FROM shard_state")
        return {key: json.loads(value)["count"] for key, value in rows}

    async def owner(self, key):
        return (await self.operator.shard("counts", shard_for(key, 4))).executor

    async def wait_for_new_owner(self, key, old):
        async def has_moved():
            return await self.owner(key) not in {old, None}

        await until(has_moved, within_s=90)

    async def reports(self):
        page = await self.operator.events("counts", kinds=["stop_failed"])
        return " ".join(event.detail or "" for event in page.events)

    async def has_overdue_change(self):
        """Whether a worker reports a change that has been unsaved for longer than `timeout_s`."""
        workers = await self.operator.executors("counts")
        return any(one.traffic and one.traffic.unsaved_s > 11 for one in workers)

    @contextlib.contextmanager
    def outage(self):
        """SQLite is locked. PostgreSQL closes all connections, and refuses new ones."""
        login = self.database.login
        if self.database.kind == "sqlite":
            with contextlib.closing(sqlite3.connect(**login, timeout=30)) as connection:
                connection.execute("BEGIN EXCLUSIVE")
                yield
            return
        own_pid = self.database.execute("SELECT pg_backend_pid()")[0]
        with psycopg.connect(**login, dbname="postgres", autocommit=True) as admin:
            admin.execute("ALTER DATABASE fence ALLOW_CONNECTIONS false")
            others = "FROM pg_stat_activity WHERE datname = 'fence' AND pid <> %s"
            admin.execute(f"SELECT pg_terminate_backend(pid, 5000) {others}", own_pid)
            try:
                yield
            finally:
                admin.execute("ALTER DATABASE fence ALLOW_CONNECTIONS true")


@pytest.fixture
def service(servers, dev_node, http, database):
    return Service(servers, dev_node, http, database)


@pytest.mark.parametrize("variables", [{}, RESPONDS_FIRST], ids=["default", "responds-first"])
async def test_a_crash_loses_no_answered_change(service: Service, variables):
    """A service that responds first loses the last changes whose save it has not awaited."""
    acknowledged_at = {"awaited": [], "plain": []}

    async def send(key):
        while True:
            assert await service.count(key, via="a", waits=key == "awaited")
            acknowledged_at[key].append(time.monotonic())
            await asyncio.sleep(0.02)

    await service.start("a", **variables)
    clients = asyncio.gather(*map(send, acknowledged_at), return_exceptions=True)
    await until(lambda: all(acknowledged_at.values()), within_s=60)
    await asyncio.gather(service.start("b"), asyncio.sleep(6))
    service.servers.processes.send_signal("a", signal.SIGKILL)
    killed_at, old = time.monotonic(), await service.owner("plain")
    await clients
    await service.wait_for_new_owner("plain", old)
    kept = {key: await service.count(key, via="b") - 1 for key in acknowledged_at}
    assert kept["awaited"] - len(acknowledged_at["awaited"]) in {0, 1}  # one was in progress
    if not variables:
        assert kept["plain"] - len(acknowledged_at["plain"]) in {0, 1}
    lost_s = killed_at - min(acknowledged_at["plain"][kept["plain"] :], default=killed_at)
    print(f"lost the last {lost_s:.2f} s")  # noqa: T201
    assert lost_s < 4  # for a busy machine; the tests on virtual time require 1 s


async def test_a_frozen_former_owner_overwrites_nothing(service: Service):
    await service.start("a", SAVE_WITHIN_S="600", **RESPONDS_FIRST)
    assert await service.count("x", via="a", waits=True) == 1
    for _ in range(9):
        await service.count("x", via="a")
    await service.start("b")
    old = await service.owner("x")
    service.servers.processes.send_signal("a", signal.SIGSTOP)
    await service.wait_for_new_owner("x", old)
    await until(lambda: service.count("x", via="b", waits=True), within_s=60)
    assert service.saved() == {"x": 2}
    service.servers.processes.send_signal("a", signal.SIGCONT)

    async def is_reported():
        return "FencedOut" in await service.reports()

    await until(is_reported, within_s=60)
    assert service.saved() == {"x": 2}
    await until(lambda: service.count("x", via="a"), within_s=60)
    await asyncio.gather(*map(service.servers.stop, "ab"))
    assert service.saved() == {"x": 3}


async def test_in_an_outage_with_a_drain_writes_fail_and_reads_can_go_on(service: Service):
    await service.start("a", SHOWS_UNSAVED="yes")
    assert await service.count("x", via="a") == 1
    await service.start("b")
    old = await service.owner("x")
    with service.outage():
        assert await service.count("x", via="b") is None
        await until(service.has_overdue_change, within_s=60)
        await service.operator.drain_executor("counts", old, reason="test")
        for _ in range(10):
            assert await service.count("x", via="b") is None
            async with service.http.get(f"{service.servers.urls['b']}/k/x") as response:
                assert response.status == 200
            await asyncio.sleep(0.2)
    await service.wait_for_new_owner("x", old)
    assert service.saved() == {"x": 2}  # the first failed change was retried
    assert await service.reports() == ""


async def test_a_database_outage_with_a_drain_loses_nothing(service: Service):
    keys = [f"key-{number}" for number in range(8)]
    await service.start("a", **RESPONDS_FIRST)
    counts = {key: await service.count(key, via="a", waits=True) for key in keys}
    await service.start("b")

    async def count_all():
        results = await asyncio.gather(*(service.count(key, via="b") for key in keys))
        for key, count in zip(keys, results, strict=True):
            assert count in {None, counts[key] + 1}
            counts[key] = count or counts[key]
        await asyncio.sleep(0.5)
        return results

    old = await service.owner(keys[0])
    with service.outage():
        ends_at = time.monotonic() + OUTAGE_S
        assert all(await count_all())
        while any(await count_all()):  # until new work is refused
            pass
        drain = await service.operator.drain_executor("counts", old, reason="test")
        while time.monotonic() < ends_at:
            assert not any(await count_all())
        await until(service.has_overdue_change, within_s=60)
    await service.wait_for_new_owner(keys[0], old)
    while not all(await count_all()):
        pass

    async def result():
        return (await service.operator.drain("counts", drain.id)).result

    await until(result, within_s=90)
    assert await result() == "ok"
    await asyncio.gather(*map(service.servers.stop, "ab"))
    assert service.saved() == counts
    assert await service.reports() == ""


@pytest.mark.parametrize(
    ("signal_number", "report"),
    [(signal.SIGTERM, ""), (signal.SIGKILL, "ended with changes that had been unsaved")],
    ids=["exit", "kill"],
)
async def test_a_worker_that_ends_during_an_outage_is_reported(service, signal_number, report):
    await service.start("a", HAS_EXIT_LIMIT="1")  # or the exit would retry for two more minutes
    assert await service.count("x", via="a", waits=True) == 1

    async def failed_stops():
        return (await service.operator.events("counts", kinds=["stop_failed"])).events

    with service.outage():
        assert await service.count("x", via="a") is None
        await until(service.has_overdue_change, within_s=60)
        assert not await failed_stops()
        service.servers.processes.send_signal("a", signal_number)
        await until(failed_stops, within_s=90)
        assert shard_for("x", 4) in {event.shard for event in await failed_stops()}
        assert report in await service.reports()
