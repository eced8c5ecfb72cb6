"""`SqlStore` on SQLite, PostgreSQL and MariaDB.

The shards are handles without an executor. Each `SqlStore` stands for another process.
"""

import asyncio
import contextlib
import json
import math
import sqlite3
import time
import uuid
from types import NoneType

import pytest

from shard_coordinator import FencedOut, SqlStore
from shard_coordinator.fencing import Token
from shard_coordinator.stored.database import sql
from shard_coordinator.stored.database.table import Table
from shard_coordinator.stored.entries import DELETION, Entry
from tests.client.fencing.databases import run_on_databases
from tests.client.handles import running_shard
from tests.client.stored.database.sql_counters import (
    EPOCH,
    TIMEOUT_S,
    on_all_databases,
    owner,
    rows,
    shard_at,
)
from tests.waiting import until


@on_all_databases
async def test_the_table_has_the_documented_format_and_no_row_for_a_read(db, url):
    async with owner(url, 1) as add:
        assert await add("read", 0) == 0
        await add("k")
        await add("k")
    assert rows(db) == [("n", "k", '{"count":2}', 2, EPOCH + 1)]
    assert db.execute("SELECT * FROM shard_fence") == [("n", "0", EPOCH + 1)]


@on_all_databases
async def test_transactions_are_saved_one_after_the_other_and_not_by_a_former_owner(db, url):
    async def add(succeeds, meanwhile):
        async with store.use(shard, "k") as stored, stored.transaction() as counter:
            found = counter["count"]
            await meanwhile
            counter["count"] = found + 1
            if not succeeds:
                raise KeyError

    store, shard = SqlStore(url, default={"count": 0}, timeout_s=TIMEOUT_S), shard_at(1)
    async with store.open(shard), owner(url, 2) as successor:
        blocks = (add(number % 2, asyncio.sleep(0)) for number in range(40))
        await asyncio.gather(*blocks, return_exceptions=True)
        assert rows(db)[0][2] == '{"count":20}'
        with pytest.raises(FencedOut):
            await add(True, successor("k", 5))
    assert rows(db)[0][2] == '{"count":25}'


@pytest.mark.heavy
@on_all_databases
async def test_many_keys_and_odd_ones_come_back_unchanged(url):
    keys = ["a", "A", "a ", "é", "e", "😀" * 64, "x" * 256, "' OR 1 --", "%s ? {}", "1", "01"]
    keys += [f"key-{number}" for number in range(1200)]
    odd = {"text": "\0 \ud800 😀 ' % ? \\", "big": 2**70, "far": -math.inf, "long": "x" * 200_000}
    values = {key: odd if key == "a" else [key] for key in keys}

    async def replace(key, shard):
        async with store.use(shard, key) as stored:
            before, stored.value = stored.value, values[key]
            return before

    for epoch, count, expected in ((0, 7, [{}] * len(keys)), (10, 3, list(values.values()))):
        store = SqlStore(url, timeout_s=TIMEOUT_S)  # the second has another shard count
        shards = [shard_at(epoch + number, str(number)) for number in range(count)]
        async with contextlib.AsyncExitStack() as stack:
            for shard in shards:
                await stack.enter_async_context(store.open(shard))
            uses = (replace(key, shards[index % count]) for index, key in enumerate(keys))
            assert await asyncio.gather(*uses) == expected


@on_all_databases
async def test_a_load_fences_out_the_former_owner_for_all_keys_of_the_shard(db, url):
    async with owner(url, 1) as old, owner(url, 2) as new, owner(url, 1, namespace="o") as other:
        await old("k")
        await old("j")
        assert await new("k", 0) == 1
        with pytest.raises(FencedOut):
            await old("j")
        assert (await new("j"), await other("j")) == (2, 1)
    async with owner(url, 1) as late:
        with pytest.raises(FencedOut):
            await late("k", 0)
    assert [row[:3] for row in rows(db)] == [
        ("n", "j", '{"count":2}'),
        ("n", "k", '{"count":1}'),
        ("o", "j", '{"count":1}'),
    ]


@on_all_databases
async def test_two_shards_that_hold_one_key_do_not_overwrite_each_other(url):
    async with owner(url, 1, shard="3") as first, owner(url, 2, shard="7") as second:
        for expected in (0, 11):  # without a row, and with one
            assert await first("k", 0) == await second("k", 0) == expected
            await first("k", 11 - expected or 1)
            with pytest.raises(FencedOut, match="changed by another writer"):
                await second("k")
            await second("other")


@on_all_databases
async def test_a_write_whose_response_was_lost_is_repeated(db, url, monkeypatch):
    write, losses = Table.write, [OSError("connection lost")]

    def write_and_fail(table, *arguments):
        results = write(table, *arguments)
        if losses:
            raise losses.pop()
        return results

    monkeypatch.setattr(Table, "write", write_and_fail)
    async with owner(url, 1) as add:
        assert (await add("k"), await add("k")) == (1, 2)
    assert rows(db) == [("n", "k", '{"count":2}', 2, EPOCH + 1)]


@run_on_databases("postgresql", "mariadb")
async def test_connections_that_the_server_closed_are_replaced_without_an_error(db, url, caplog):
    async with owner(url, 1) as add:
        await add("k")
        if db.kind == "postgresql":
            others = "usename = current_user AND pid <> pg_backend_pid()"
            killed = db.execute(
                f"SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE {others}"  # noqa: S608
            )
        else:
            killed = db.execute(
                "SELECT id FROM information_schema.processlist WHERE id <> CONNECTION_ID()"
            )
            for (number,) in killed:
                db.execute(f"KILL {number}")
        assert killed
        assert await add("new") == 1
    assert [line.split()[0] for line in caplog.messages] == ["commits_not_durable"]  # of the rig


@on_all_databases
async def test_workers_that_start_together_all_create_the_tables(url):
    async def start(number):
        async with owner(url, number, shard=str(number)) as add:
            return await add(f"key-{number}")

    assert await asyncio.gather(*map(start, range(8))) == [1] * 8


@on_all_databases
def test_several_shards_are_admitted_at_once(db):
    connection = db.connect()
    db.admit_and_commit(Token("n", "b", 5))
    for epoch, expected in ((5, set()), (4, {"b"}), (6, set())):
        tokens = [Token("n", "b", epoch), Token("n", "a", 1), Token("n", "a", 1)]
        assert {t.key for t in db.fence.admit_all(connection.cursor(), tokens)} == expected
        connection.commit()
    assert sorted(db.execute("SELECT shard, epoch FROM shard_fence")) == [("a", 1), ("b", 6)]
    with pytest.raises(RuntimeError, match="needs a transaction"):
        db.fence.admit_all(db.connect(autocommit=True).cursor(), tokens)


@on_all_databases
@pytest.mark.parametrize(
    "edit",
    [
        "DELETE FROM shard_state",
        "UPDATE shard_state SET value = '{\"count\":50}', version = version + 1",
        "UPDATE shard_state SET value = '{\"count\":50}', epoch = 0",  # as if deleted and inserted
    ],
    ids=["deleted", "version", "epoch"],
)
async def test_a_row_that_was_edited_outside_is_not_overwritten(db, url, edit):
    async with owner(url, 1) as add:
        await add("k")
        db.execute(edit)
        edited = rows(db)
        results = await asyncio.gather(add("k"), add("other", 0), return_exceptions=True)
        assert "changed by another writer" in str(results[0])
        assert rows(db) == edited
        assert await add("k") == (51 if edited else 1)


@on_all_databases
@pytest.mark.parametrize("replicated", [0, 2], ids=["as loaded", "own write"])
@pytest.mark.parametrize("call", ["save", "reload"])
async def test_a_row_that_went_back_in_a_failover_is_written_again(db, url, replicated, call):
    async with owner(url, 1) as add:
        await add("k")
    store, shard, history = SqlStore(url, timeout_s=TIMEOUT_S), shard_at(2), rows(db)
    with contextlib.suppress(FencedOut):
        async with store.open(shard), store.use(shard, "k") as counter:
            for _ in range(4):
                counter.value["count"] += 1
                await counter.save()
                history += rows(db)
            *_, value, version, epoch = history[replicated]
            change = f"value = '{value}', version = {version}, epoch = {epoch}"
            db.execute(f"UPDATE shard_state SET {change}")  # noqa: S608
            db.execute(f"UPDATE shard_fence SET epoch = {epoch}")  # noqa: S608
            if call == "save":
                counter.value["count"] += 1
            await getattr(counter, call)()
    assert rows(db)[0][2:4] == ('{"count":6}' if call == "save" else '{"count":5}', 6)


async def test_without_a_lease_an_unchanged_save_reaches_the_fence(tmp_path):
    store, former = SqlStore(tmp_path / "db", default={"count": 0}), running_shard(epoch=1)
    async with store.open(former.shard), store.use(former.shard, "k") as counter:
        await counter.save()
        former.state.lease.go_on(now=0.0)
        former.clock.now = 60.0
        await counter.save()  # nobody else has the shard yet
        async with owner(tmp_path / "db", 2, shard="a", namespace="jobs") as add:
            await add("k")
        with pytest.raises(FencedOut):
            await counter.save()


@on_all_databases
async def test_delete_reload_and_the_save_of_a_new_default(db, url):
    store, shard = SqlStore(url, default=lambda: [uuid.uuid4().hex]), shard_at(1)
    async with store.open(shard), store.use(shard, "k") as stored:
        await stored.delete()  # without a row
        first = stored.value
        await stored.reload()
        await stored.save()
        assert [json.loads(row[2]) for row in rows(db)] == [first]
        db.execute("UPDATE shard_state SET value = '[7]'")
        await stored.reload()
        await stored.save()
        assert (stored.value, rows(db)[0][3]) == ([7], 1)
        await stored.delete()
        assert (rows(db), stored.value in ([7], first)) == ([], False)
        stored.value = None
    assert [row[2:4] for row in rows(db)] == [("null", 1)]


@on_all_databases
async def test_a_deletion_is_fenced_and_depends_on_the_row(db, url):
    store, shard = SqlStore(url), shard_at(1)
    async with store.open(shard), store.use(shard, "a") as a, store.use(shard, "b") as b:
        await asyncio.gather(a.save(), b.save())
        db.execute("UPDATE shard_state SET version = 2 WHERE state_key = 'a'")
        with pytest.raises(FencedOut, match="another writer"):
            await a.delete()
        db.execute("UPDATE shard_fence SET epoch = epoch + 1")
        with pytest.raises(FencedOut, match="is at epoch"):
            await b.delete()
    assert len(rows(db)) == 2


@on_all_databases
async def test_a_shard_whose_epoch_rises_goes_on_saving(db, url):
    store, shard = SqlStore(url, default=0), shard_at(1)
    async with store.open(shard), store.use(shard, "k") as counter:
        shard._state.epoch += 5
        counter.value = 1
        await counter.save()
    assert db.execute("SELECT epoch FROM shard_fence") == [(EPOCH + 6,)]


async def test_two_stores_share_a_table_but_never_a_row(tmp_path, caplog):
    carts, profiles = SqlStore(tmp_path / "db"), SqlStore(f"sqlite:///{tmp_path}/./db")
    apart, shard = SqlStore(tmp_path / "db", table="apart"), shard_at(1)
    async with carts.open(shard), apart.open(shard), carts.use(shard, "ann"):
        assert not caplog.text
        async with profiles.open(shard), profiles.use(shard, "bob"), apart.use(shard, "ann"):
            for store, key in ((profiles, "ann"), (carts, "bob")):
                with pytest.raises(ValueError, match="its own `table`"):
                    await store.use(shard, key).__aenter__()
    assert "stores_share_a_table" in caplog.text


@on_all_databases
async def test_one_batch_can_have_a_deletion_and_a_key_that_two_shards_hold(db, url):
    store, first, second = (
        SqlStore(url, default=0, timeout_s=TIMEOUT_S),
        shard_at(1),
        shard_at(2, "1"),
    )
    async with contextlib.AsyncExitStack() as stack:
        for shard in (first, second):
            await stack.enter_async_context(store.open(shard))
        names = ((first, "k"), (second, "k"), (first, "gone"))
        uses = [await stack.enter_async_context(store.use(*name)) for name in names]
        await uses[2].save()
        entries = [use._use.entry for use in uses]
        backend = store._open_cache(first).backend
        errors = await backend.write(list(zip(entries, (b"1", b"2", DELETION), strict=True)))
        assert [type(errors.get(entry)) for entry in entries] == [NoneType, FencedOut, NoneType]
    assert [row[1:3] for row in rows(db)] == [("k", "1")]


async def test_a_reload_notices_a_new_version_of_the_same_value(tmp_path):
    store, shard = SqlStore(tmp_path / "db", default=0, timeout_s=TIMEOUT_S), shard_at(1)
    async with store.open(shard), store.use(shard, "k") as counter:
        await counter.save()
        with contextlib.closing(sqlite3.connect(tmp_path / "db")) as database, database:
            database.execute("UPDATE shard_state SET version = version + 1, epoch = 0")
        await counter.reload()
        counter.value += 1
        await counter.save()
        with pytest.raises(ValueError, match="1 to 256 bytes"):
            await store.use(shard, "x" * 257).__aenter__()


async def test_an_epoch_that_rises_during_a_load_fences_nothing_out(tmp_path, monkeypatch):
    def rise_and_read(table, reads):
        if reads[0].key == "k" and shard.epoch == EPOCH + 1:
            shard._state.epoch += 1
            table.raise_fences([Token.of(shard)])
        return read(table, reads)

    read, store, shard = Table.read, SqlStore(tmp_path / "db", timeout_s=TIMEOUT_S), shard_at(1)
    monkeypatch.setattr(Table, "read", rise_and_read)
    async with store.open(shard), store.use(shard, "k") as stored:
        assert (stored.value, shard.epoch) == ({}, EPOCH + 2)


@on_all_databases
async def test_a_newer_value_follows_a_write_whose_response_was_lost(db, url, monkeypatch):
    def write_and_fail(table, writes, deadline):
        results = write(table, writes, deadline)
        if writes[0].text == b"1":
            attempts.append(writes)
            raise OSError("connection lost")
        return results

    write, attempts = Table.write, []
    monkeypatch.setattr(Table, "write", write_and_fail)
    store, shard = SqlStore(url, default=0, timeout_s=TIMEOUT_S), shard_at(1)
    async with store.open(shard), store.use(shard, "k") as counter:
        counter.value = 1
        await until(lambda: attempts, within_s=60)
        counter.value = 2
        await counter.save()
    assert [row[2:4] for row in rows(db)] == [("2", 2)]


@pytest.mark.heavy
async def test_a_load_waits_until_a_delayed_write_has_expired(tmp_path, monkeypatch):
    def delay(_table, *arguments):
        delayed.append(arguments)
        raise OSError("connection lost")

    delayed, store, shard = [], SqlStore(tmp_path / "db", default=0, timeout_s=2), shard_at(1)
    monkeypatch.setattr(Table, "write", delay)
    monkeypatch.setattr(sql, "CONNECT_S", 1)
    monkeypatch.setattr(sql, "LOCK_WAIT_S", 0)
    async with store.open(shard):
        backend = store._open_cache(shard).backend
        entry = Entry(store._open_cache(shard).shards[shard], "k")
        entry.finish_load(await until(lambda: load_or_none(backend, entry), within_s=60))
        assert await backend.write([(entry, b"1")])
        await until(lambda: load_or_none(backend, entry), within_s=60)
        assert time.monotonic() >= delayed[-1][1]


async def load_or_none(backend, entry):
    with contextlib.suppress(TimeoutError):  # the deadline is short for a busy machine
        return await backend.load(entry)
