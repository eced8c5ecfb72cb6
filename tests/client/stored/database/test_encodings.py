"""A `SqlStore` works with a database that lacks characters, or takes few arguments."""

import asyncio
import functools
import json
import sqlite3

import psycopg
import pytest

from shard_coordinator import SqlStore
from shard_coordinator.fencing import SqlFence
from tests.client.fencing.databases import Database, run_on_databases
from tests.client.stored.database.sql_counters import TIMEOUT_S, owner, rows, shard_at

TEXTS = ["plain", "é", "it\u2019s", "😀", "\\😀\"'\0", "Łukasz\x80"]
on_narrow_databases = pytest.mark.parametrize(
    ("kind", "encoding"),
    [
        pytest.param(kind, encoding, marks=pytest.mark.slow)
        for kind, encoding in [
            ("postgresql", "LATIN1"),
            ("postgresql", "WIN1252"),
            ("mariadb", "utf8mb3"),
            ("mariadb", "latin1"),
        ]
    ],
)


@pytest.fixture
def narrow(db, url, encoding):
    """The URL and the `Database` of tables that have the encoding."""
    if db.kind == "mariadb":
        for schema in (SqlStore(url).schema, SqlFence().schema):
            db.execute(schema.replace("utf8mb4", encoding))
        yield url, db
        return
    with psycopg.connect(**db.login, autocommit=True) as admin:
        admin.execute("DROP DATABASE IF EXISTS narrow WITH (FORCE)")
        admin.execute(f"CREATE DATABASE narrow ENCODING '{encoding}' LOCALE 'C' TEMPLATE template0")
    database = Database(db.kind, db.login | {"dbname": "narrow"})
    with database.connections:
        yield url.removesuffix("fence") + "narrow", database


async def replace_all(url, epoch, values):
    """Save each value under its key, in one batch. Return the values that the keys had."""
    store, shard = SqlStore(url, timeout_s=TIMEOUT_S), shard_at(epoch)

    async def replace(key):
        async with store.use(shard, key) as stored:
            former, stored.value = stored.value, values[key]
            await stored.save()
            await stored.reload()  # the row must not look as if someone else had edited it
            assert stored.value is values[key]
            return former

    async with store.open(shard):
        return dict(zip(values, await asyncio.gather(*map(replace, values)), strict=True))


@on_narrow_databases
async def test_any_text_is_saved(narrow, caplog):
    url, db = narrow
    values = {f"key-{n}": {text: [text]} for n, text in enumerate(TEXTS)}
    await replace_all(url, 1, values)
    assert {key: json.loads(text) for _, key, text, _, _ in rows(db)} == values
    assert await replace_all(url, 2, {key: {"new": "😁"} for key in values}) == values
    assert {version for *_, version, _ in rows(db)} == {2}
    assert {one.message.split()[0] for one in caplog.records} <= {"commits_not_durable"}


@run_on_databases("mariadb")
@pytest.mark.parametrize("encoding", ["utf8mb3", "latin1", "ascii"])
async def test_any_text_is_saved_in_a_narrow_value_column(db, url, encoding):
    db.execute(SqlStore(url).schema.replace("LONGTEXT", f"LONGTEXT CHARACTER SET {encoding}"))
    values = {text.strip("\0\x80"): {"text": text} for text in TEXTS}
    await replace_all(url, 1, values)
    assert await replace_all(url, 2, values) == values


@on_narrow_databases
@pytest.mark.parametrize("others", [0, 50])
async def test_a_key_that_the_database_cannot_hold_fails_alone(narrow, others):
    url, db = narrow
    good = ["?", "é", *(f"user-{n}" for n in range(others))]
    async with owner(url, 1) as add:
        for count in (1, 2):
            first, *counts, last = await asyncio.gather(
                *map(add, ["😀", *good, "😁"]), return_exceptions=True
            )
            assert counts == [count] * len(good)
            assert (type(first), type(last)) == (ValueError, ValueError)
            assert "cannot hold key '😀'" in str(first)
    store, shard = SqlStore(url, timeout_s=TIMEOUT_S), shard_at(2)
    async with store.open(shard), store.use(shard, "é") as stored:
        await stored.delete()
    assert {key for _, key, *_ in rows(db)} == set(good) - {"é"}


@on_narrow_databases
async def test_a_shard_that_the_database_cannot_hold_fails_alone(narrow):
    store = SqlStore(narrow[0], default=0, timeout_s=TIMEOUT_S)

    async def count(name):
        shard = shard_at(1, name)
        async with store.open(shard), store.use(shard, f"key-{ord(name)}") as stored:
            stored.value += 1
            await stored.save()
            return stored.value

    refusal, *counts = await asyncio.gather(*map(count, "😀?éab"), return_exceptions=True)
    assert counts == [1, 1, 1, 1]
    assert "of shard '😀'" in str(refusal)


class SqliteBefore332(sqlite3.Connection):
    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, 999)


@pytest.mark.heavy
@run_on_databases("sqlite")
@pytest.mark.parametrize("count", [111, 200, 600])
async def test_a_batch_may_exceed_the_arguments_that_sqlite_takes(url, count, monkeypatch, caplog):
    connect = functools.partial(sqlite3.connect, factory=SqliteBefore332)
    monkeypatch.setattr(sqlite3, "connect", connect)
    values = {f"{n:03}": {"text": TEXTS[n % len(TEXTS)]} for n in range(count)}
    await replace_all(url, 1, values)
    assert await replace_all(url, 2, {key: [key] for key in values}) == values
    assert caplog.text == ""
