"""What a `SqlStore` has confirmed outlasts a crash of its database, or the log says why not."""

import contextlib
import functools
import os
import signal
import sqlite3
import time

import psycopg
import pymysql
import pytest

from shard_coordinator.fencing import Token
from shard_coordinator.stored.database.databases import connect
from shard_coordinator.stored.database.table import Read, Row, Table, Write
from shard_coordinator.stored.database.urls import find_database
from tests.client.fencing import servers
from tests.client.stored.database.sql_counters import owner
from tests.waiting import until

TOKEN = Token("n", "0", 1)
CHANGES = {
    "save": lambda table: write(table, b"2", Row(1, 1), Row(2, 1)),
    "delete": lambda table: write(table, b"", Row(1, 1), None),
    "fence": lambda table: table.raise_fences([Token("n", "0", 2)]),
}


class Server:
    """A PostgreSQL server whose settings a test may change."""

    def __init__(self, login):
        self.login = login
        self.url = "postgresql://{user}:{password}@{host}:{port}/fence".format(**login)

    def execute(self, sql):
        with psycopg.connect(**self.login, autocommit=True) as admin:
            cursor = admin.execute(sql)
            return cursor.fetchall() if cursor.description else None

    async def set(self, name, value):
        self.execute(f"ALTER SYSTEM SET {name} = '{value}'")
        self.execute("SELECT pg_reload_conf()")
        await until(lambda: self.execute(f"SHOW {name}") == [(value,)], within_s=60)

    def find_log_writer(self):
        with contextlib.suppress(psycopg.OperationalError):
            return self.execute("SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'")

    @contextlib.contextmanager
    def table(self):
        database = find_database(self.url)
        with contextlib.closing(connect(database, timeout_s=60)) as connection:
            yield Table(connection, database, "shard_state")


@pytest.fixture(scope="module")
def running_server():
    with servers.postgresql() as login:
        yield Server(login)


@pytest.fixture
async def server(running_server):
    await running_server.set("synchronous_standby_names", "")
    await running_server.set("synchronous_commit", "off")
    running_server.execute("DROP TABLE IF EXISTS shard_state, shard_fence")
    return running_server


def write(table, text, seen, new):
    assert table.write([Write(TOKEN, "k", text, seen, new)], time.monotonic() + 60) == (1, None)


@pytest.mark.long
@pytest.mark.parametrize("change", CHANGES)
async def test_a_change_outlasts_a_crash_although_commits_are_asynchronous(server, change):
    with server.table() as table:
        table.raise_fences([TOKEN])
        write(table, b"1", None, Row(1, 1))
        server.execute("CHECKPOINT")
        ((log_writer,),) = await until(server.find_log_writer, within_s=60)
        os.kill(log_writer, signal.SIGSTOP)  # it would soon write an asynchronous commit
        try:
            CHANGES[change](table)
            confirmed = table.read([Read(TOKEN, "k")])
        finally:
            os.kill(log_writer, signal.SIGKILL)  # the server restarts, and recovers from its log
    await until(lambda: server.find_log_writer() not in (None, [], [(log_writer,)]), within_s=60)
    with server.table() as table:
        assert table.read([Read(TOKEN, "k")]) == confirmed


@pytest.mark.long
async def test_only_off_is_changed_and_only_for_the_stores_own_commits(server):
    with server.table() as table:
        table.raise_fences([TOKEN])
        write(table, b"1", None, Row(1, 1))
        server.execute(
            "CREATE OR REPLACE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN"
            " NEW.value = current_setting('synchronous_commit'); RETURN NEW; END $$;"
            " CREATE TRIGGER note BEFORE UPDATE ON shard_state FOR EACH ROW EXECUTE FUNCTION note()"
        )
        for version, setting in enumerate(["off", "on", "remote_apply", "remote_write", "off"], 1):
            await server.set("synchronous_commit", setting)
            show = functools.partial(
                table._connection.select, "current_setting('synchronous_commit')", ""
            )
            await until(lambda: show() == [[setting.encode()]], within_s=60)  # noqa: B023
            write(table, b"1", Row(version, 1), Row(version + 1, 1))
            used = "local" if setting == "off" else setting
            assert server.execute("SELECT value FROM shard_state") == [(used,)]
            assert show() == [[setting.encode()]]


@pytest.mark.long
async def test_a_write_does_not_begin_to_wait_for_a_standby(server):
    await server.set("synchronous_standby_names", "absent")
    async with owner(server.url, 1) as add:
        assert await add("k") == 1


@pytest.mark.long
async def test_a_user_who_may_not_change_settings_can_write(server, caplog):
    server.execute(
        "CREATE ROLE web; GRANT ALL ON SCHEMA public TO web;"
        " REVOKE EXECUTE ON FUNCTION set_config FROM PUBLIC"
    )
    async with owner(f"{server.url}?options=-crole%3Dweb", 1) as add:
        assert await add("k") == 1
    assert logged_settings(caplog) == ["synchronous_commit=off", "fsync=off"]


def logged_settings(caplog):
    return [one.args[0] for one in caplog.records if one.msg.startswith("commits_not_durable")]


@pytest.mark.long
async def test_a_mariadb_that_does_not_flush_each_commit_is_named_once(caplog):
    with servers.mariadb(admin=True) as login, pymysql.connect(**login) as admin:
        url = "mariadb://{user}:{password}@{host}:{port}/fence".format(**login)
        for value in range(4):
            admin.query(f"SET GLOBAL innodb_flush_log_at_trx_commit = {value}")
            async with owner(url, value) as add:
                await add("a")
                await add("b")
    assert logged_settings(caplog) == [f"innodb_flush_log_at_trx_commit={n}" for n in (0, 2)]


def test_sqlite_syncs_each_commit_whatever_its_default(tmp_path, monkeypatch):
    def connect_without_syncs(*arguments, **options):
        connection = real_connect(*arguments, **options)
        connection.execute("PRAGMA synchronous = NORMAL")
        return connection

    real_connect, full = sqlite3.connect, 2
    monkeypatch.setattr(sqlite3, "connect", connect_without_syncs)
    with contextlib.closing(connect(find_database(tmp_path / "db"), timeout_s=60)) as connection:
        assert connection.select("synchronous", "FROM pragma_synchronous") == [[full]]
