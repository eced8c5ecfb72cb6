"""`SqlStore` on real servers that lock, stall, refuse or become read-only."""

import asyncio
import contextlib
import sqlite3
import threading
import time

import psycopg
import pytest

from shard_coordinator import OutcomeUnknown, Refused, SqlStore, Unavailable
from shard_coordinator.fencing import Token
from shard_coordinator.stored.database import databases, pool, refusals, sql
from shard_coordinator.stored.database.databases import connect
from shard_coordinator.stored.database.table import Row, Table, Write
from shard_coordinator.stored.database.urls import find_database
from shard_coordinator.stored.stores import watched_cache
from tests.client.fencing.databases import run_on_databases
from tests.client.stored.database.sql_counters import EPOCH, on_all_databases, owner, rows, shard_at
from tests.waiting import until

on_servers = run_on_databases("postgresql", "mariadb")


class Relay:
    """Passes connections on to the database. A stalled one stays open, and passes nothing."""

    def __init__(self, db):
        self.login, self.writers, self.stalled = db.login, [], set()
        self.stalls_at = None
        """The connection that next sends these bytes stalls in the middle of them."""

    @contextlib.asynccontextmanager
    async def serving(self, url):
        server = await asyncio.start_server(self.relay, "127.0.0.1", 0)
        try:
            yield url.replace(f":{self.login['port']}/", f":{server.sockets[0].getsockname()[1]}/")
        finally:
            server.close()
            for writer in self.writers:
                writer.close()
            await asyncio.sleep(0.01)

    async def relay(self, reader, writer):
        self.writers.append(writer)
        upstream = await asyncio.open_connection(self.login["host"], self.login["port"])
        self.writers.append(upstream[1])
        await asyncio.gather(self.pump(reader, upstream[1]), self.pump(upstream[0], writer))

    async def pump(self, reader, writer):
        with contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                if self.stalls_at and self.stalls_at in data:
                    writer.write(data[: data.index(self.stalls_at) + 1])
                    self.stalls_at = None
                    self.stalled.add(writer)
                if writer not in self.stalled:
                    writer.write(data)
        if writer not in self.stalled:
            writer.close()


@on_servers
@pytest.mark.parametrize(
    "lock",
    [
        "UPDATE shard_state SET value = value WHERE state_key = 'locked'",
        "INSERT INTO shard_state VALUES ('n', 'new', 1, 0, '{}')",
        "SELECT * FROM shard_fence WHERE namespace = 'n' AND shard = '1' FOR UPDATE",
    ],
    ids=["row", "insert", "fence"],
)
async def test_a_lock_from_outside_delays_only_its_own_key(db, url, lock):
    async def add(key, shard):
        async with store.use(shard, key) as counter:
            counter.value += 1
            await counter.save()

    store, first, second = SqlStore(url, default=0, timeout_s=120), shard_at(1), shard_at(1, "1")
    keys = [str(number) for number in range(4)]
    async with store.open(first), store.open(second):
        await asyncio.gather(add("locked", second), *(add(key, first) for key in keys))
        outside = db.connect()
        outside.cursor().execute(
            lock.replace("WHERE state_key", "WHERE namespace = 'n' AND state_key")
        )
        blocked = asyncio.create_task(add("new" if "new" in lock else "locked", second))
        for _ in range(5):
            await asyncio.gather(*(add(key, first) for key in keys))
        assert not blocked.done()
        outside.rollback()
        await blocked
    assert [row[2] for row in rows(db)][:4] == ["6"] * 4


@on_servers
async def test_a_load_waits_for_its_locked_fence_while_other_shards_load(db, url):
    async with owner(url, 1, shard="1") as add:
        await add("k")
    outside = db.connect()
    db.fence.admit(outside.cursor(), Token("n", "1", EPOCH + 1))  # a former owner's transaction

    async def read(shard, key):
        async with store.open(shard), store.use(shard, key) as counter:
            return counter.value

    store = SqlStore(url, timeout_s=120)
    blocked = asyncio.create_task(read(shard_at(2, "1"), "k"))
    assert await read(shard_at(2, "2"), "other") == {}
    outside.cursor().execute("UPDATE shard_state SET value = '7', version = 2")
    outside.commit()
    assert await blocked == 7


@on_servers
async def test_a_write_that_stalls_holds_no_lock_and_is_repeated(db, url, monkeypatch):
    monkeypatch.setattr(sql, "CONNECT_S", 1)
    relay = Relay(db)
    async with relay.serving(url) as relayed:
        store, shard = SqlStore(relayed, timeout_s=2), shard_at(1)
        async with store.open(shard):
            await until(lambda: assign(store, shard, "first"), within_s=60)
            relay.stalls_at = b"second"
            await until(lambda: assign(store, shard, "second"), within_s=60)
            assert relay.stalled
        async with owner(url, 2) as add:
            assert await add("other") == 1
    assert rows(db)[0][2] == '"second"'


async def assign(store, shard, value):
    with contextlib.suppress(Unavailable, TimeoutError):
        async with store.use(shard, "k") as stored:
            stored.value = value
            await stored.save()
            return True
    return False


@on_all_databases
def test_a_statement_that_arrives_after_its_deadline_does_nothing(db, url):
    token, database = Token("n", "0", 1), find_database(url)
    with contextlib.closing(connect(database, timeout_s=60)) as connection:
        table = Table(connection, database, "shard_state")
        table.raise_fences([token])
        for write in (
            Write(token, "k", b"1", None, Row(1, 1)),
            Write(token, "k", b"2", Row(1, 1), Row(2, 1)),
            Write(token, "k", b"", Row(2, 1), None),
        ):
            before = rows(db)
            assert table.write([write], time.monotonic() - 1)[0] == 0
            assert rows(db) == before
            assert table.write([write], time.monotonic() + 60)[1] is None
    assert rows(db) == []


@pytest.mark.heavy
@on_all_databases
async def test_a_delayed_first_write_does_not_undo_a_deletion(db, url, monkeypatch):
    def delay_first(table, *arguments):
        if not delayed:
            delayed.append(arguments)
            raise OSError("connection lost")
        return write(table, *arguments)

    delayed, write, database = [], Table.write, find_database(url)
    monkeypatch.setattr(Table, "write", delay_first)
    monkeypatch.setattr(sql, "CONNECT_S", 2)
    store, shard = SqlStore(url, timeout_s=1), shard_at(1)
    async with store.open(shard):
        await until(lambda: assign(store, shard, "private"), within_s=60)
        async with store.use(shard, "k") as stored:
            with contextlib.suppress(OutcomeUnknown):  # it waits until the first write expires
                await stored.delete()
    with contextlib.closing(connect(database, timeout_s=60)) as connection:
        write(Table(connection, database, "shard_state"), *delayed[0])
    assert rows(db) == []


@run_on_databases("postgresql")
async def test_a_deletion_waits_for_a_first_write_that_is_still_committing(db, url, monkeypatch):
    def commit_slowly(table, writes, deadline):
        if writes[0].text == b'"private"':
            if not outside.info.transaction_status:
                row = f"'n', 'k', 1, {EPOCH + 1}, '\"private\"'"
                outside.execute(f"INSERT INTO shard_state VALUES ({row})")  # noqa: S608
            raise OSError("connection lost")
        calls.append(writes)
        return write(table, writes, deadline)

    outside, write, calls = db.connect(), Table.write, []
    monkeypatch.setattr(Table, "write", commit_slowly)
    monkeypatch.setattr(sql, "CONNECT_S", 1)
    store, shard = SqlStore(url, timeout_s=2), shard_at(1)
    async with store.open(shard):
        async with store.use(shard, "k") as stored:
            stored.value = "private"
            for call in (stored.save, stored.delete):
                with pytest.raises(OutcomeUnknown):
                    await call()
        await until(lambda: len(calls) >= 2, within_s=60)
        outside.commit()
    assert rows(db) == []


@run_on_databases("postgresql")
async def test_a_read_only_server_serves_no_load_and_fails_the_probe(db, url):
    def set_read_only(setting):
        admin.execute(f"ALTER SYSTEM SET default_transaction_read_only = {setting}")
        admin.execute("SELECT pg_reload_conf()")

    store, shard = SqlStore(url, timeout_s=120), shard_at(1)
    with psycopg.connect(**db.login, autocommit=True) as admin:
        async with watched_cache(store) as cache, store.open(shard):
            await until(lambda: cache.health.health().works, within_s=60)
            assert await assign(store, shard, 1)
            set_read_only("on")
            try:
                await until(lambda: cache.health.health().works is False, within_s=60)
                for error in (ConnectionError, Unavailable):  # the second without a call
                    with pytest.raises(error, match="read-only"):
                        await store.use(shard, "other").__aenter__()
            finally:
                set_read_only("off")
            await until(lambda: cache.health.health().works, within_s=60)
            async with store.use(shard, "other") as stored:
                assert stored.value == {}


@run_on_databases("postgresql")
def test_statements_work_behind_a_pooler_that_changes_the_session(url):
    database = find_database(url)
    with contextlib.closing(connect(database, timeout_s=60)) as connection:
        table = Table(connection, database, "shard_state")
        connection.execute("DEALLOCATE ALL")
        table.probe(time.monotonic() + 60)
        assert connection.select("COUNT(*)", "FROM pg_prepared_statements") == [[b"0"]]


@run_on_databases("mariadb")
async def test_a_value_above_the_packet_limit_is_given_up(db, url):
    store, shard = SqlStore(url, timeout_s=120), shard_at(1)
    async with store.open(shard):
        assert await assign(store, shard, "small")
        with pytest.raises(ValueError, match="max_allowed_packet"):
            await assign(store, shard, "x" * (17 << 20))
        async with store.use(shard, "k") as stored:
            assert stored.value == "small"
    assert rows(db)[0][3] == 1


@run_on_databases("mariadb")
def test_a_url_that_asks_for_tls_does_not_connect_without_it(url):
    with pytest.raises(Exception, match=r"SSL|TLS"):
        connect(find_database(url.replace("ssl_disabled", "ssl_verify_cert")), timeout_s=60)


@run_on_databases("mariadb")
async def test_workers_with_different_shards_do_not_deadlock(db, url, caplog):
    async def work(number):
        store = SqlStore(url, default=0, timeout_s=120)
        shards = [shard_at(1, str(key)) for key in range(number, 60, 3)]

        async def add(shard, key):
            async with store.use(shard, f"{shard.key}-{key}") as counter:
                counter.value += 1
                await counter.save()

        async with contextlib.AsyncExitStack() as stack:
            for shard in shards:
                await stack.enter_async_context(store.open(shard))
            for key in "aabbcc":
                await asyncio.gather(*(add(shard, key) for shard in shards))

    await asyncio.gather(*map(work, range(3)))
    assert [row[2] for row in rows(db)] == ["2"] * 180
    assert "Deadlock" not in caplog.text


def add_refusing_trigger(db, event, condition):
    action = {
        "sqlite": f"WHEN {condition} BEGIN SELECT RAISE(FAIL, 'not allowed'); END",
        "postgresql": f"WHEN ({condition}) EXECUTE FUNCTION refuse()",
        "mariadb": f"IF {condition} THEN SIGNAL SQLSTATE '45000'"
        " SET MESSAGE_TEXT = 'not allowed'; END IF",
    }[db.kind]
    if db.kind == "postgresql":
        db.execute(
            "CREATE OR REPLACE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql"
            " AS $$ BEGIN RAISE 'not allowed'; END $$"
        )
    db.execute(f"CREATE TRIGGER refuse BEFORE {event} ON shard_state FOR EACH ROW {action}")


@on_all_databases
async def test_a_refused_deletion_raises_and_the_key_keeps_its_changes(db, url):
    store, shard = SqlStore(url, default=[], timeout_s=120), shard_at(1)
    async with store.open(shard):
        async with store.use(shard, "k") as cart:
            await cart.save()
            add_refusing_trigger(db, "DELETE", "1 = 1")
            cart.value.append(1)
            with pytest.raises(Refused, match="not allowed"):
                await cart.delete()
        async with store.use(shard, "k") as cart:
            assert cart.value == [1]
    assert rows(db)[0][2] == "[1]"


@on_all_databases
async def test_a_refused_value_raises_and_costs_no_other_key_of_its_batch(db, url):
    async with owner(url, 1) as add:
        await asyncio.gather(*map(add, "abc"))
        add_refusing_trigger(db, "UPDATE", "NEW.value LIKE '%-%'")
        a, b, c = await asyncio.gather(add("a"), add("b", -5), add("c"), return_exceptions=True)
        assert (a, c, isinstance(b, ValueError)) == (2, 2, True)
        assert await add("b") == 2


async def change(store, shard, key, value):
    async with store.use(shard, key) as stored:
        stored.value = value


@pytest.fixture
def refused(monkeypatch):
    """The key of each write that was refused on its own."""
    keys, record = [], refusals.Refusals.record_refusal

    def record_key(self, entry, now):
        keys.append(entry.key)
        return record(self, entry, now)

    monkeypatch.setattr(refusals.Refusals, "record_refusal", record_key)
    return keys


@pytest.mark.heavy
@on_all_databases
@pytest.mark.parametrize("keys", ["a", "abc"])
async def test_changes_outlast_a_trigger_that_refuses_every_update(db, url, keys, refused, caplog):
    store, shard = SqlStore(url, default=0, save_within_s=0.1, timeout_s=120), shard_at(1)

    async def save(key, value):
        async with store.use(shard, key) as stored:
            stored.value = value
            await stored.save()

    async def wait_for_retries():
        refused.clear()
        await until(lambda: set(keys) <= set(refused) or "changes_lost" in caplog.text, 60)

    async with store.open(shard):
        await asyncio.gather(*(save(key, 1) for key in [*keys, "awaited"]))
        add_refusing_trigger(db, "UPDATE", "1 = 1")
        for key in keys:
            await change(store, shard, key, 2)
        await wait_for_retries()
        await save("inserted", 2)
        saving = asyncio.gather(save("a", 2), save("awaited", 2), return_exceptions=True)
        await wait_for_retries()
        db.execute("DROP TRIGGER refuse" + " ON shard_state" * (db.kind == "postgresql"))
        assert await saving == [None, None]
    assert {row[2] for row in rows(db)} == {"2"}
    assert "changes_lost" not in caplog.text  # the second save of "a" would hide that in its row


@on_all_databases
@pytest.mark.parametrize("is_alone", [False, True])
async def test_a_bad_value_that_nobody_awaits_is_discarded(
    db, url, *, is_alone, refused, caplog, monkeypatch
):
    monkeypatch.setattr(refusals, "_ALONE_S", 0 if is_alone else 3600)
    store, shard = SqlStore(url, default=0, save_within_s=0.1, timeout_s=120), shard_at(1)
    db.execute(store.schema)
    add_refusing_trigger(db, "INSERT", "NEW.value LIKE '%-%'")
    async with store.open(shard):
        await change(store, shard, "bad", -1)
        await until(lambda: refused, 60)
        if not is_alone:
            await change(store, shard, "good", 1)
        await until(lambda: "changes_lost" in caplog.text, 60)
        async with store.use(shard, "bad") as stored:
            assert stored.value == 0


@pytest.mark.heavy
@on_all_databases
@pytest.mark.parametrize(
    ("event", "condition", "expected"),
    [
        ("INSERT", "NEW.value LIKE '%-%'", "[1]"),
        ("UPDATE", "NEW.value LIKE '%-%'", "[1]"),
        ("UPDATE", "LENGTH(NEW.value) != LENGTH(OLD.value)", "[-1,1]"),  # refuses all changes
    ],
)
async def test_a_change_after_a_refused_one_is_kept(
    db, url, *, event, condition, expected, refused
):
    store, shard = SqlStore(url, default=[], save_within_s=0.1, timeout_s=120), shard_at(1)
    async with store.open(shard):
        async with store.use(shard, "k") as stored:
            if event == "UPDATE":
                await stored.save()
            add_refusing_trigger(db, event, condition)
            stored.value.append(-1)
        await until(lambda: refused, 60)
        async with store.use(shard, "k") as stored:
            stored.value.append(1)
        db.execute("DROP TRIGGER refuse" + " ON shard_state" * (db.kind == "postgresql"))
    assert rows(db)[0][2] == expected


@run_on_databases("postgresql")
async def test_an_awaited_save_outlasts_a_missing_partition(db, url, caplog):
    db.execute(f"{SqlStore(url).schema} PARTITION BY LIST (namespace)")
    async with owner(url, 1) as add:
        adding = asyncio.create_task(add("k"))
        await until(lambda: "no partition" in caplog.text, within_s=60)
        db.execute("CREATE TABLE other_namespaces PARTITION OF shard_state DEFAULT")
        assert await adding == 1


@run_on_databases("postgresql")
async def test_changes_outlast_a_missing_privilege(db, url, caplog):
    async with owner(url, 1) as add:
        await add("k")
    db.execute("CREATE ROLE web; GRANT SELECT, INSERT, UPDATE ON shard_state, shard_fence TO web")
    async with owner(f"{url}?options=-crole%3Dweb", 2) as add:
        db.execute("REVOKE UPDATE ON shard_state FROM web")
        adding = asyncio.create_task(add("k"))
        await until(lambda: "permission denied" in caplog.text, within_s=60)
        db.execute("GRANT UPDATE ON shard_state TO web")
        assert await adding == 2


@run_on_databases("mariadb")
def test_each_spelling_of_read_only_is_understood(url):
    """MariaDB 12 has words where earlier releases have numbers."""
    expected = {"0": 0, "1": 1, "'OFF'": 0, "'ON'": 1, "'NO_LOCK'": 1, "'NO_LOCK_NO_ADMIN'": 1}
    with contextlib.closing(connect(find_database(url), timeout_s=60)) as connection:
        for setting, is_read_only in expected.items():
            test = connection.is_read_only.replace("@@read_only", setting)
            assert connection.select(test, "") == [(is_read_only,)]


@run_on_databases("postgresql")
@pytest.mark.parametrize("compression", ["lz4", "pglz"])
@pytest.mark.parametrize("is_pooled", [False, True])
def test_batches_of_large_values_share_one_statement(db, url, compression, is_pooled, monkeypatch):
    if compression == "pglz":
        monkeypatch.setattr(databases._Postgresql, "_has_lz4", lambda _self: False)
    token, database, text = Token("n", "0", 1), find_database(url), "é\\'? $1 %b {,}" * 2000
    with contextlib.closing(connect(database, timeout_s=60)) as connection:
        table = Table(connection, database, "shard_state")
        if is_pooled:
            connection.execute("DEALLOCATE ALL")
        table.probe(time.monotonic() + 60)
        table.raise_fences([token])
        for size in range(1, 6):
            keys = [f"{size}-{number}" for number in range(size)]
            writes = [Write(token, key, (key + text).encode(), None, Row(1, 1)) for key in keys]
            assert table.write(writes, time.monotonic() + 60) == (size, None)
        assert len(connection.select("name", "FROM pg_prepared_statements")) <= 3
    assert all(value == key + text for _, key, value, *_ in rows(db))
    used = db.execute("SELECT DISTINCT pg_column_compression(value) FROM shard_state")
    assert used == [(compression,)]


async def test_a_connection_that_opens_after_its_call_was_cancelled_creates_no_table(
    tmp_path, monkeypatch
):
    released, threads = threading.Event(), []

    def connect_slowly(*arguments):
        threads.append(threading.current_thread())
        released.wait(60)
        return connect(*arguments)

    monkeypatch.setattr(pool, "connect", connect_slowly)
    database = find_database(f"sqlite:///{tmp_path}/db")
    probe = asyncio.create_task(pool.Pool(database, "shard_state", 60).run(Table.probe, 60))
    await until(lambda: threads)
    probe.cancel()
    await asyncio.wait([probe])
    released.set()
    await until(lambda: not threads[0].is_alive())
    with contextlib.closing(sqlite3.connect(tmp_path / "db")) as db:
        assert db.execute("SELECT name FROM sqlite_master").fetchall() == []
