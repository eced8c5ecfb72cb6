"""A `SqlStore` finds the primary among several servers, and waits for a synchronous standby."""

import asyncio
import contextlib
import socket

import psycopg
import pytest

from shard_coordinator import SqlStore
from shard_coordinator.stored.database import databases, primary, sql, table
from shard_coordinator.stored.database.databases import connect
from shard_coordinator.stored.database.urls import find_database
from tests.client.fencing import servers
from tests.client.fencing.databases import run_on_databases
from tests.client.stored.database.sql_counters import owner, rows, shard_at
from tests.waiting import until

pytestmark = run_on_databases("postgresql")


def after_ports(url, *ports):
    return url.replace("@", "@" + "".join(f"{servers.HOST}:{port}," for port in ports))


@pytest.fixture
def silent_port():
    with socket.create_server((servers.HOST, 0)) as listener:
        yield listener.getsockname()[1]


@pytest.fixture(scope="module")
def read_only_port():
    with servers.postgresql() as login:
        with psycopg.connect(**login, autocommit=True) as admin:
            admin.execute("ALTER DATABASE fence SET default_transaction_read_only = on")
        yield login["port"]


async def test_silent_servers_do_not_hide_the_primary(url, silent_port):
    async with owner(after_ports(url, silent_port, silent_port) + "?connect_timeout=600", 1) as add:
        assert await add("k") == 1


@pytest.mark.parametrize("options", ["", "?target_session_attrs=any", "?load_balance_hosts=random"])
async def test_a_read_only_server_is_passed_over(db, url, read_only_port, options):
    async with owner(after_ports(url, read_only_port) + options, 1) as add:
        assert await add("k") == 1
    assert len(rows(db)) == 1


def test_without_a_primary_the_error_names_each_server(db, url, read_only_port, silent_port):
    url = after_ports(url.replace(f":{db.login['port']}/", f":{read_only_port}/"), silent_port)
    with pytest.raises(psycopg.OperationalError) as raised:
        connect(find_database(url + "?connect_timeout=2"), timeout_s=60)
    assert f":{silent_port}: " in str(raised.value)
    assert f":{read_only_port}: " in str(raised.value)
    assert servers.PASSWORD not in str(raised.value)


def count_sessions(admin, condition):
    query = f"SELECT COUNT(*) FROM pg_stat_activity WHERE {condition}"  # noqa: S608
    return admin.execute(query).fetchone()[0]


async def test_only_one_of_several_successful_attempts_stays_open(db, url, monkeypatch):
    def connect_and_keep(**options):
        made.append(connection := real_connect(**options))
        return connection

    made, real_connect = [], psycopg.connect
    monkeypatch.setattr(psycopg, "connect", connect_and_keep)
    monkeypatch.setattr(primary, "_HEAD_START_S", 0)
    url = after_ports(url, db.login["port"], db.login["port"])
    with contextlib.closing(connect(find_database(url), timeout_s=60)):
        await until(lambda: sum(not connection.closed for connection in made) == 1)


@pytest.mark.parametrize("options", ["", "?options=-crole%3Dpg_write_all_data"])
async def test_commits_that_wait_for_a_standby_do_not_pile_up(
    db, url, options, monkeypatch, caplog
):
    async def change(key):
        async with store.use(shard, key) as stored:
            stored.value = 7

    def wait_for_standby(name):
        admin.execute(f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
        admin.execute("SELECT pg_reload_conf()")

    def count_stalled():
        return count_sessions(admin, "wait_event = 'SyncRep'")

    async def change_another_key():
        keys.append(str(len(keys)))
        with contextlib.suppress(Exception):  # on a busy machine, a load can take over a second
            await change(keys[-1])
            changed.add(keys[-1])
        await asyncio.sleep(0.3)
        return "has not finished" in caplog.text or count_stalled() > limit

    async with owner(url, 1) as add:
        await add("read")
    db.execute("GRANT ALL ON shard_state, shard_fence TO pg_write_all_data")
    monkeypatch.setattr(sql, "CONNECT_S", 1)
    monkeypatch.setattr(databases, "_STALLED_S", 0.5)
    store, shard = SqlStore(url + options, timeout_s=2), shard_at(1)
    keys, changed, limit = [], set(), table._STALLED_MAX + 4
    with psycopg.connect(**db.login, autocommit=True) as admin:
        async with store.open(shard):
            wait_for_standby("absent")
            try:
                await until(change_another_key, within_s=60)
                assert count_stalled() <= limit
                async with store.use(shard, "read") as stored:
                    assert stored.value == {"count": 1}
            finally:
                wait_for_standby("")
    assert {key for _, key, value, *_ in rows(db) if value == "7"} == changed
