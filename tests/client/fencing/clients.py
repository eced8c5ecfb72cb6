"""Opens a test database with each SQL driver that `SqlFence` supports.

`SqlFence` keeps the former owners of a shard from writing: its `admit` checks the owner's epoch
inside the caller's transaction. `test_drivers.py` uses this module to run the same tests on every
driver. `db` is a running SQLite, PostgreSQL or MariaDB database, and `db.fence` is a fence for it.

Each `open_*` context manager yields a `Client` for one driver, and `DRIVERS` lists every
combination of driver and row type that the tests run.
"""

import contextlib
import inspect
import sqlite3
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple

import aiomysql
import asyncpg
import psycopg
import psycopg2
import pymysql
import sqlalchemy
from psycopg.rows import class_row, dict_row, scalar_row
from psycopg2.extras import RealDictCursor
from sqlalchemy import orm
from sqlalchemy.ext import asyncio as sqlalchemy_async

from shard_coordinator.fencing import SqlFence
from tests.client.fencing.databases import Database, WrappedCursor


async def await_if_needed(result):
    """Await `result` if it is awaitable, so that one test serves blocking and async drivers."""
    return await result if inspect.isawaitable(result) else result


class Client:
    """The same async interface for every driver.

    `target` is what the fence gets: a cursor, connection or session. `text` wraps a SQL string.
    """

    def __init__(self, fence, target, *, is_async=False, text=str):
        self.fence, self.target, self.is_async, self.text = fence, target, is_async, text

    async def execute(self, sql):
        await await_if_needed(self.target.execute(self.text(sql)))

    async def admit(self, token):
        """Ask the fence to admit the owner whose shard and epoch `token` holds."""
        admit = self.fence.admit_async if self.is_async else self.fence.admit
        await await_if_needed(admit(self.target, token))

    async def admit_all(self, tokens):
        """Return the tokens that the fence rejects, with their errors."""
        admit_all = self.fence.admit_all_async if self.is_async else self.fence.admit_all
        return await await_if_needed(admit_all(self.target, tokens))


@contextlib.asynccontextmanager
async def open_sqlite(db: Database, autocommit, row_type=None):
    connection = db.connect(autocommit=autocommit)
    connection.row_factory = row_type
    yield Client(db.fence, connection.cursor())


@contextlib.asynccontextmanager
async def open_dbapi(db: Database, autocommit, **options):
    """Use the database's default driver, with a fence that is given only its parameter style."""
    yield Client(SqlFence(db.paramstyle), db.connect(autocommit=autocommit, **options).cursor())


@contextlib.asynccontextmanager
async def open_wrapped(db: Database, autocommit):
    """Use a cursor that hides its driver from the fence."""
    yield Client(db.fence, WrappedCursor(db.connect(autocommit=autocommit).cursor()))


@contextlib.asynccontextmanager
async def open_psycopg2(db: Database, autocommit, row_type=None):
    with contextlib.closing(psycopg2.connect(**db.login, cursor_factory=row_type)) as connection:
        connection.autocommit = autocommit
        yield Client(db.fence, connection.cursor())


@contextlib.asynccontextmanager
async def open_async_psycopg(db: Database, autocommit, row_type=None):
    async with await psycopg.AsyncConnection.connect(**db.login, autocommit=autocommit) as opened:
        yield Client(db.fence, opened.cursor(row_factory=row_type), is_async=True)


@contextlib.asynccontextmanager
async def open_asyncpg(db: Database, autocommit):
    connection = await asyncpg.connect(**db.login)
    try:
        if not autocommit:
            await connection.execute("BEGIN")
        yield Client(SqlFence(), connection, is_async=True)
    finally:
        await connection.close()


@contextlib.asynccontextmanager
async def open_aiomysql(db: Database, autocommit, row_type):
    async with aiomysql.connect(**db.login, db="fence", autocommit=autocommit) as connection:
        yield Client(SqlFence("pyformat"), await connection.cursor(row_type), is_async=True)


@contextlib.asynccontextmanager
async def open_sqlalchemy(db: Database, autocommit, driver, form):
    """`form` selects what the fence gets: a "connection", a "session" or a "scoped" session."""
    is_async = "async" in driver or "aio" in driver
    options = {"isolation_level": "AUTOCOMMIT"} if autocommit else {}
    if is_async:
        engine = sqlalchemy_async.create_async_engine(db.sqlalchemy_url(driver), **options)
        sessions = sqlalchemy_async.async_sessionmaker(engine)
        # A constant scope gives every task the same session.
        scoped = sqlalchemy_async.async_scoped_session(sessions, scopefunc=lambda: 0)
    else:
        engine = sqlalchemy.create_engine(db.sqlalchemy_url(driver), **options)
        sessions = orm.sessionmaker(engine)
        scoped = orm.scoped_session(sessions)
    forms = {"connection": engine.connect, "session": sessions, "scoped": lambda: scoped}
    target = await await_if_needed(forms[form]())
    try:
        yield Client(SqlFence(), target, is_async=is_async, text=sqlalchemy.text)
    finally:
        await await_if_needed(target.close())
        await await_if_needed(engine.dispose())


class Driver(NamedTuple):
    """One way to connect to a `kind` of database. `name` tells the test cases apart."""

    kind: str
    name: str
    open_client: Callable


def row_as_dict(cursor, row):
    return dict(sqlite3.Row(cursor, row))


DRIVERS = [
    Driver("sqlite", "tuple", open_sqlite),
    Driver("sqlite", "row", partial(open_sqlite, row_type=sqlite3.Row)),
    Driver("sqlite", "dict", partial(open_sqlite, row_type=row_as_dict)),
    Driver("postgresql", "psycopg", open_dbapi),
    Driver("postgresql", "dict", partial(open_dbapi, row_factory=dict_row)),
    Driver("postgresql", "scalar", partial(open_dbapi, row_factory=scalar_row)),
    Driver("postgresql", "object", partial(open_dbapi, row_factory=class_row(SimpleNamespace))),
    Driver("postgresql", "wrapped", open_wrapped),
    Driver("postgresql", "psycopg2", open_psycopg2),
    Driver("postgresql", "psycopg2-dict", partial(open_psycopg2, row_type=RealDictCursor)),
    Driver("postgresql", "async", open_async_psycopg),
    Driver("postgresql", "async-dict", partial(open_async_psycopg, row_type=dict_row)),
    Driver("postgresql", "asyncpg", open_asyncpg),
    Driver("mariadb", "pymysql", open_dbapi),
    Driver("mariadb", "dict", partial(open_dbapi, cursorclass=pymysql.cursors.DictCursor)),
    Driver("mariadb", "unbuffered", partial(open_dbapi, cursorclass=pymysql.cursors.SSCursor)),
    Driver("mariadb", "wrapped", open_wrapped),
    Driver("mariadb", "aiomysql", partial(open_aiomysql, row_type=aiomysql.Cursor)),
    Driver("mariadb", "aiomysql-dict", partial(open_aiomysql, row_type=aiomysql.DictCursor)),
]
KIND_BY_SQLALCHEMY_DRIVER = {
    "sqlite": "sqlite",
    "postgresql+psycopg": "postgresql",
    "postgresql+psycopg2": "postgresql",
    "postgresql+psycopg_async": "postgresql",
    "postgresql+asyncpg": "postgresql",
    "mariadb+pymysql": "mariadb",
    "mysql+aiomysql": "mariadb",
}
DRIVERS += [
    Driver(kind, f"sqlalchemy-{driver}-{form}", partial(open_sqlalchemy, driver=driver, form=form))
    for driver, kind in KIND_BY_SQLALCHEMY_DRIVER.items()
    for form in ("connection", "session", "scoped")
]
