"""Runs the SQL examples of docs/fencing.md on real PostgreSQL and MariaDB servers.

A fence stores the highest epoch of each shard, and `admit` raises `FencedOut` for a lower one.
`run_example(name)` executes the page's block of that name and returns what it defines. The page's
`load` and `save` both call `admit`, so a read by a new owner already locks the former one out.

`db` is a database with a `fence` and an empty table `jobs(shard, state)`. A `token` stands for the
owner of the shard "a".
"""

import asyncpg
import psycopg
import pymysql
import pytest
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from shard_coordinator import FencedOut
from tests.client.fencing.databases import Database, run_on_databases
from tests.client.fencing.examples import BLOCKS, PAGE, run_example, token


def test_the_page_has_no_untested_block():
    """A new example must be listed here, as a reminder to test it in a module of this folder."""
    python = {"sql", "async", "several", "conditional", "redis", "objects", "s3", "service"}
    assert set(BLOCKS) == python | {"postgresql_timeout", "mariadb_timeout"}
    # Each block has two lines of backticks, so this shows that no block lacks a name.
    assert PAGE.count("```") == 2 * len(BLOCKS)


@run_on_databases("postgresql")
def test_the_psycopg_example_rejects_a_former_owner(db: Database):
    page, connection = run_example("sql"), db.connect()
    assert page["load"](connection, token(epoch=5)) == []
    page["save"](connection, token(epoch=5), "begun")
    assert page["load"](connection, token(epoch=7)) == [("begun",)]
    with pytest.raises(FencedOut):
        page["save"](connection, token(epoch=5), "late")
    page["save"](connection, token(epoch=7), "done")
    assert db.execute("SELECT state FROM jobs ORDER BY state") == [("begun",), ("done",)]


@run_on_databases("postgresql")
async def test_the_asyncpg_example_rejects_a_former_owner(db: Database):
    save = run_example("async")["save_with_asyncpg"]
    async with asyncpg.create_pool(**db.login, min_size=1) as pool:
        await save(pool, token(epoch=7), "one")
        with pytest.raises(FencedOut):
            await save(pool, token(epoch=5), "late")
        # Passing the pool in place of a connection gets an error that says what to pass.
        with pytest.raises(TypeError, match=r"Pool.*asyncpg connection"):
            await db.fence.admit_async(pool, token(epoch=7))
    assert db.execute("SELECT state FROM jobs") == [("one",)]


@run_on_databases("postgresql")
async def test_the_examples_for_several_shards_write_nothing_as_a_former_owner(db: Database):
    page = run_example("several", fence=db.fence)
    db.admit_and_commit(token(epoch=7, key="b"))
    shards = [token(epoch=5, key=key) for key in "ba"]
    async with asyncpg.create_pool(**db.login, min_size=1) as pool:
        with pytest.raises(FencedOut):
            await page["save_all_or_none"](pool, shards, "late")
        assert db.execute("SELECT * FROM jobs") == []
        assert await page["save_owned"](pool, shards, "done") == {"b"}
    assert db.execute("SELECT * FROM jobs") == [("a", "done")]


@run_on_databases("postgresql")
async def test_the_sqlalchemy_example_rejects_a_former_owner(db: Database):
    save = run_example("async")["save_with_sqlalchemy"]
    engine = create_async_engine(db.sqlalchemy_url("postgresql+asyncpg"))
    try:
        await save(async_sessionmaker(engine), token(epoch=7), "one")
        with pytest.raises(FencedOut):
            await save(async_sessionmaker(engine), token(epoch=5), "late")
        # Passing the engine in place of a session gets an error that says what to pass.
        with pytest.raises(TypeError, match=r"AsyncEngine.*session"):
            await db.fence.admit_async(engine, token(epoch=7))
    finally:
        await engine.dispose()
    assert db.execute("SELECT state FROM jobs") == [("one",)]


@run_on_databases("postgresql", "mariadb")
def test_the_idle_timeout_unblocks_the_successor_of_a_paused_owner(db: Database):
    paused = db.connect()
    cursor = paused.cursor()
    # Shorten the page's idle timeout from 10 s to 1 s.
    cursor.execute(BLOCKS[f"{db.kind}_timeout"].replace("10", "1"))
    db.fence.admit(cursor, token(epoch=5))
    cursor.execute("INSERT INTO jobs VALUES ('a', 'late')")
    # This waits for the row lock until the server ends the paused transaction.
    db.admit_and_commit(token(epoch=7))
    with pytest.raises((psycopg.Error, pymysql.OperationalError)):
        paused.commit()
    assert db.execute("SELECT * FROM jobs") == []
