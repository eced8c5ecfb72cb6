"""Opens a test database with each SQL driver that `SqlFence` supports.

`SqlFence.admit` records a shard's epoch in the caller's transaction, and rejects a lower one.
`kind` is "sqlite", "postgresql" or "mariadb". Each `open_*` generator yields a `Client` for one
driver, and `CLIENTS` lists every combination that the tests run.
"""

import contextlib
import inspect
import sqlite3
from types import SimpleNamespace

import aiomysql
import asyncpg
import psycopg
import psycopg2.extras
import pymysql
import pytest
import sqlalchemy
from sqlalchemy import orm
from sqlalchemy.ext import asyncio as sqlalchemy_async

from shard_coordinator.fencing import SqlFence


def case(kind, *values, name=""):
    """Test parameters, marked slow if they need a SQL server."""
    marks = [] if kind == "sqlite" else [pytest.mark.slow]
    return pytest.param(kind, *values, marks=marks, id=f"{kind}-{name}".rstrip("-"))


def on(*kinds):
    """Run the decorated test once for each of these kinds of database."""
    return pytest.mark.parametrize("kind", [case(kind) for kind in kinds])


async def resolved(result):
    """Await `result` if it is awaitable, so that one test serves blocking and async drivers."""
    return await result if inspect.isawaitable(result) else result


class Database:
    """A database, its usual blocking driver, and a fence configured as for version 0.1.0."""

    def __init__(self, kind, login):
        self.kind, self.login = kind, login
        self.connections = contextlib.ExitStack()
        self.paramstyle = "qmark" if kind == "sqlite" else "pyformat"
        options = {"insert_verb": "INSERT IGNORE", "insert_clause": ""} if kind == "mariadb" else {}
        self.fence = SqlFence(self.paramstyle, **options)
        self._own = self.connect()

    def connect(self, *, autocommit=False, **options):
        options |= self.login
        if self.kind == "sqlite":
            level = None if autocommit else "DEFERRED"
            connection = sqlite3.connect(**options, isolation_level=level, check_same_thread=False)
        elif self.kind == "postgresql":
            connection = psycopg.connect(**options, autocommit=autocommit)
        else:
            connection = pymysql.connect(
                **options, database="fence", autocommit=autocommit, ssl_disabled=True
            )
        self.connections.callback(connection.close)
        return connection

    def url(self, driver):
        parts = {"database": "fence", **self.login}
        return sqlalchemy.URL.create(driver, parts.pop("user", None), **parts)

    def run(self, sql):
        cursor = self._own.cursor()
        cursor.execute(sql)
        rows = list(cursor.fetchall()) if cursor.description else []
        self._own.commit()
        return rows

    def admit(self, token, connection=None):
        """Admit in a transaction of its own."""
        connection = connection or self._own
        try:
            self.fence.admit(connection.cursor(), token)
            connection.commit()
        finally:
            connection.rollback()


class Client:
    """The same async interface for every driver. `target` is its cursor, connection or session."""

    def __init__(self, fence, target, *, is_async=False, text=str):
        self.fence, self.target, self.is_async, self.text = fence, target, is_async, text

    async def run(self, sql):
        await resolved(self.target.execute(self.text(sql)))

    async def admit(self, token):
        admit = self.fence.admit_async if self.is_async else self.fence.admit
        await resolved(admit(self.target, token))


class WrappedCursor:
    """Hides the driver and offers only the `Cursor` protocol."""

    def __init__(self, cursor):
        self._cursor, self.execute, self.fetchone = cursor, cursor.execute, cursor.fetchone

    @property
    def rowcount(self):
        return self._cursor.rowcount


async def open_sqlite(db, autocommit, row_type):
    connection = db.connect(autocommit=autocommit)
    connection.row_factory = row_type
    yield Client(db.fence, connection.cursor())


async def open_dbapi(db, autocommit, options):
    yield Client(SqlFence(db.paramstyle), db.connect(autocommit=autocommit, **options).cursor())


async def open_wrapped(db, autocommit, _):
    yield Client(db.fence, WrappedCursor(db.connect(autocommit=autocommit).cursor()))


async def open_psycopg2(db, autocommit, row_type):
    with contextlib.closing(psycopg2.connect(**db.login, cursor_factory=row_type)) as connection:
        connection.autocommit = autocommit
        yield Client(db.fence, connection.cursor())


async def open_async_psycopg(db, autocommit, row_type):
    async with await psycopg.AsyncConnection.connect(**db.login, autocommit=autocommit) as opened:
        yield Client(db.fence, opened.cursor(row_factory=row_type), is_async=True)


async def open_asyncpg(db, autocommit, _):
    connection = await asyncpg.connect(**db.login)
    try:
        if not autocommit:
            await connection.execute("BEGIN")
        yield Client(SqlFence(), connection, is_async=True)
    finally:
        await connection.close()


async def open_aiomysql(db, autocommit, row_type):
    async with aiomysql.connect(**db.login, db="fence", autocommit=autocommit) as connection:
        yield Client(SqlFence("pyformat"), await connection.cursor(row_type), is_async=True)


async def open_sqlalchemy(db, autocommit, variant):
    driver, form = variant
    is_async = "async" in driver or "aio" in driver
    options = {"isolation_level": "AUTOCOMMIT"} if autocommit else {}
    if is_async:
        engine = sqlalchemy_async.create_async_engine(db.url(driver), **options)
        sessions = sqlalchemy_async.async_sessionmaker(engine)
        scoped = sqlalchemy_async.async_scoped_session(sessions, lambda: 0)
    else:
        engine = sqlalchemy.create_engine(db.url(driver), **options)
        sessions = orm.sessionmaker(engine)
        scoped = orm.scoped_session(sessions)
    forms = {"connection": engine.connect, "session": sessions, "scoped": lambda: scoped}
    target = await resolved(forms[form]())
    try:
        yield Client(SqlFence(), target, is_async=is_async, text=sqlalchemy.text)
    finally:
        await resolved(target.close())
        await resolved(engine.dispose())


# Each entry is (kind of database, test id, opener, the opener's last argument).
CLIENTS = [
    ("sqlite", "tuple", open_sqlite, None),
    ("sqlite", "row", open_sqlite, sqlite3.Row),
    ("sqlite", "dict", open_sqlite, lambda cursor, row: dict(sqlite3.Row(cursor, row))),
    ("postgresql", "psycopg", open_dbapi, {}),
    ("postgresql", "dict", open_dbapi, {"row_factory": psycopg.rows.dict_row}),
    ("postgresql", "scalar", open_dbapi, {"row_factory": psycopg.rows.scalar_row}),
    ("postgresql", "object", open_dbapi, {"row_factory": psycopg.rows.class_row(SimpleNamespace)}),
    ("postgresql", "wrapped", open_wrapped, None),
    ("postgresql", "psycopg2", open_psycopg2, None),
    ("postgresql", "psycopg2-dict", open_psycopg2, psycopg2.extras.RealDictCursor),
    ("postgresql", "async", open_async_psycopg, None),
    ("postgresql", "async-dict", open_async_psycopg, psycopg.rows.dict_row),
    ("postgresql", "asyncpg", open_asyncpg, None),
    ("mariadb", "pymysql", open_dbapi, {}),
    ("mariadb", "dict", open_dbapi, {"cursorclass": pymysql.cursors.DictCursor}),
    ("mariadb", "unbuffered", open_dbapi, {"cursorclass": pymysql.cursors.SSCursor}),
    ("mariadb", "wrapped", open_wrapped, None),
    ("mariadb", "aiomysql", open_aiomysql, aiomysql.Cursor),
    ("mariadb", "aiomysql-dict", open_aiomysql, aiomysql.DictCursor),
    *(
        (kind, f"sqlalchemy-{driver}-{form}", open_sqlalchemy, (driver, form))
        for kind, driver in [
            ("sqlite", "sqlite"),
            ("postgresql", "postgresql+psycopg"),
            ("postgresql", "postgresql+psycopg2"),
            ("postgresql", "postgresql+psycopg_async"),
            ("postgresql", "postgresql+asyncpg"),
            ("mariadb", "mariadb+pymysql"),
            ("mariadb", "mysql+aiomysql"),
        ]
        for form in ("connection", "session", "scoped")
    ),
]
