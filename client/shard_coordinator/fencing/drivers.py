"""Runs the fence's statements on DB-API cursors, asyncpg connections and SQLAlchemy.

Drivers are recognised by their package and public attributes, so none is a dependency of the kit.
"""

import inspect
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from shard_coordinator.fencing.awaitables import reject_awaitable

_MYSQL_PACKAGES: Final = ("pymysql", "aiomysql", "asyncmy", "MySQLdb", "mysql", "mariadb")
_MYSQL_IN_TRANSACTION: Final = 1  # the protocol's SERVER_STATUS_IN_TRANS bit
_LIBPQ_IN_TRANSACTION: Final = {0: False, 2: True}  # PQTRANS_IDLE, PQTRANS_INTRANS
_USE_ASYNC: Final = (
    "the database object is async; use `await fence.admit_async(...)` or `admit_all_async`"
)
_USE_BLOCKING: Final = "the database object is blocking; use `fence.admit(...)` or `admit_all`"


@dataclass(frozen=True, slots=True)
class Statement:
    """SQL with `{}` for each argument.

    The result of a query is the epoch it selected, or None. The result of any other statement is
    its row count.
    """

    sql: str
    arguments: tuple[str | int, ...] = ()
    is_query: bool = False

    def render(self, placeholder: str) -> str:
        """Return the SQL with `placeholder` for each argument.

        A `{}` inside `placeholder` is replaced by the argument's position.
        """
        return self.sql.format(*(placeholder.format(n + 1) for n in range(len(self.arguments))))


class CursorDriver:
    """A DB-API cursor, or its async equivalent."""

    def __init__(self, cursor: Any, placeholder: str) -> None:
        if not (hasattr(cursor, "execute") and hasattr(cursor, "fetchone")):
            raise TypeError(
                f"cannot run the fence on {type(cursor).__name__!r}; pass the transaction's cursor"
                " (`connection.cursor()`), asyncpg connection, or SQLAlchemy connection or session"
            )
        self._cursor: Final = cursor
        self._placeholder: Final = placeholder
        warns_on_access = _is_from(cursor, "pg8000")
        self.connection: Final = None if warns_on_access else getattr(cursor, "connection", None)
        self.is_mysql: Final = _is_from(cursor, *_MYSQL_PACKAGES)

    def run(self, statement: Statement) -> int | None:
        """Run a statement on a blocking cursor and return its result."""
        result = self._cursor.execute(statement.render(self._placeholder), statement.arguments)
        reject_awaitable(result, _USE_ASYNC)
        if not statement.is_query:
            return int(self._cursor.rowcount)
        row = self._cursor.fetchone()
        self._cursor.fetchone()  # an unbuffered cursor must reach the end before it is reused
        return _epoch(row)

    async def run_async(self, statement: Statement) -> int | None:
        """Run a statement on an async cursor and return its result."""
        result = self._cursor.execute(statement.render(self._placeholder), statement.arguments)
        if not inspect.isawaitable(result):
            raise TypeError(_USE_BLOCKING)
        await result
        if not statement.is_query:
            return int(self._cursor.rowcount)
        rows = await self._cursor.fetchall()
        return _epoch(rows[0]) if rows else None


class AsyncpgDriver:
    """An asyncpg connection, direct or acquired from a pool."""

    is_mysql: Final = False

    def __init__(self, connection: Any) -> None:
        self.connection: Final = connection

    async def run_async(self, statement: Statement) -> int | None:
        """Run a statement and return its result."""
        sql = statement.render("${}")
        if statement.is_query:
            return _epoch(await self.connection.fetchval(sql, *statement.arguments))
        status = await self.connection.execute(sql, *statement.arguments)  # such as "UPDATE 1"
        return int(status.split()[-1])


class SqlAlchemyDriver:
    """A SQLAlchemy `Connection` or `AsyncConnection`."""

    def __init__(self, connection: Any) -> None:
        self._outer: Final = connection
        self._blocking: Final = getattr(connection, "sync_connection", connection)
        # SQLAlchemy's own in_transaction() is true under AUTOCOMMIT too, so ask the driver.
        self.connection: Final = self._blocking.connection.driver_connection
        self.is_mysql: Final = connection.dialect.name in {"mysql", "mariadb"}

    def run(self, statement: Statement) -> int | None:
        """Run a statement on a `Connection` and return its result."""
        from sqlalchemy import text  # noqa: PLC0415 - installed only where the caller uses it

        arguments = {f"p{n}": value for n, value in enumerate(statement.arguments, 1)}
        result = self._blocking.execute(text(statement.render(":p{}")), arguments)
        return _epoch(result.scalar()) if statement.is_query else int(result.rowcount)

    async def run_async(self, statement: Statement) -> int | None:
        """Run a statement on an `AsyncConnection` and return its result."""
        result: int | None = await self._outer.run_sync(lambda _: self.run(statement))
        return result


Driver = CursorDriver | AsyncpgDriver | SqlAlchemyDriver


def blocking_driver(database: Any, placeholder: str) -> CursorDriver | SqlAlchemyDriver:
    """The driver for the argument of `admit`."""
    if inspect.iscoroutinefunction(getattr(database, "execute", None)) or _is_asyncpg(database):
        raise TypeError(_USE_ASYNC)
    if _is_sqlalchemy(database):
        return SqlAlchemyDriver(database.connection() if _is_session(database) else database)
    return CursorDriver(database, placeholder)


async def async_driver(database: Any, placeholder: str) -> Driver:
    """The driver for the argument of `admit_async`."""
    if _is_asyncpg(database):
        return AsyncpgDriver(database)
    if _is_sqlalchemy(database):
        if not inspect.iscoroutinefunction(database.execute):
            raise TypeError(_USE_BLOCKING)
        return SqlAlchemyDriver(await database.connection() if _is_session(database) else database)
    return CursorDriver(database, placeholder)


def in_transaction(connection: Any) -> bool | None:
    """Whether the last statement left a transaction open; None if the driver does not say."""
    if _is_from(connection, "sqlite3", "aiosqlite"):
        return bool(connection.in_transaction)
    if _is_from(connection, "psycopg", "psycopg2"):
        return _LIBPQ_IN_TRANSACTION.get(connection.info.transaction_status)
    if _is_from(connection, "pymysql", "aiomysql"):
        return bool(connection.server_status & _MYSQL_IN_TRANSACTION)
    if _is_asyncpg(connection):
        return bool(connection.is_in_transaction())
    return None


def _is_from(value: object, *packages: str) -> bool:
    bases = value.__class__.__mro__  # unlike type(), this sees through proxies
    return any(base.__module__.partition(".")[0] in packages for base in bases)


def _is_asyncpg(value: object) -> bool:
    return _is_from(value, "asyncpg") and hasattr(value, "is_in_transaction")  # not a pool


def _is_sqlalchemy(value: object) -> bool:
    return _is_from(value, "sqlalchemy") and hasattr(value, "begin_nested")  # not an engine


def _is_session(value: object) -> bool:
    return hasattr(value, "get_bind")


def _epoch(row: Any) -> int | None:
    """The only column of a row, which is a mapping, a sequence, an object or a bare value."""
    if row is None:
        return None
    if isinstance(row, Iterable):
        (row,) = row.values() if isinstance(row, Mapping) else row
    return int(getattr(row, "epoch", row))
