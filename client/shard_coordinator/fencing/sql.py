"""A fence in a SQL database: one row per shard, locked in the transaction of the write.

This module chooses the statements and interprets their results; `drivers` runs them.
"""

import re
from collections.abc import Generator, Iterable, Sequence
from itertools import batched
from typing import Any, Final, Protocol, cast

from shard_coordinator.errors import FencedOut
from shard_coordinator.fencing.drivers import (
    CursorDriver,
    Driver,
    SqlAlchemyDriver,
    Statement,
    async_driver,
    blocking_driver,
    in_transaction,
)
from shard_coordinator.fencing.tokens import Owned, Token, fenced_out

_TABLE_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*(\.[A-Za-z_][A-Za-z0-9_]*)?")
# `pyformat` drivers also accept the positional `%s`.
_PLACEHOLDERS: Final = {"qmark": "?", "format": "%s", "pyformat": "%s"}
_MYSQL_INSERT: Final = re.compile(
    r"INSERT\s+(\w+_PRIORITY\s+)?IGNORE|ON\s+DUPLICATE", re.IGNORECASE
)
# The default collations of MariaDB and MySQL treat different keys as equal. Each server executes
# the comments addressed to it (`M!` MariaDB, `!80017` MySQL); other databases skip them all.
MYSQL_TABLE_OPTIONS: Final = (
    "/*! ENGINE=InnoDB CHARACTER SET utf8mb4 */"
    " /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */"
)
_BATCH_SHARDS: Final = 1000  # each takes three arguments, and asyncpg allows 32,767
_NO_TRANSACTION: Final = (
    "the fence needs a transaction, but the connection is in autocommit mode; begin a transaction,"
    " then admit and write inside it"
)

# Yields statements and receives their results or errors, for blocking and async callers alike.
type _Steps[T] = Generator[Statement, int | None, T]


class Cursor(Protocol):
    """The part of a DB-API cursor that the fence uses."""

    @property
    def rowcount(self) -> int:
        """How many rows the last statement changed."""
        ...

    def execute(self, statement: str, arguments: Any = ..., /) -> Any:
        """Run one statement."""
        ...

    def fetchone(self) -> Any:
        """The next row, or None."""
        ...


class Executable(Protocol):
    """A cursor, an asyncpg connection, or a SQLAlchemy connection or session."""

    def execute(self, statement: Any, /) -> Any:
        """Run one statement."""
        ...


class SqlFence:
    """Stores the highest epoch of each shard in PostgreSQL, MariaDB, MySQL or SQLite.

    `schema` is the statement that creates the table. `paramstyle` is that of the cursor's driver;
    asyncpg and SQLAlchemy ignore it. `insert_verb` and `insert_clause` form an insert that skips
    an existing row. MariaDB and MySQL get their own statements, selected by the driver or, for a
    wrapped cursor, by `insert_verb="INSERT IGNORE"`. Django's cursors are wrapped.

    Use `admit` with sqlite3, psycopg, psycopg2, PyMySQL and SQLAlchemy, and `admit_async` with
    asyncpg, aiomysql, async psycopg and async SQLAlchemy. If a SQLAlchemy session has several
    binds, pass the connection that will do the write. Rows may be tuples, dicts or objects.

    Any other DB-API cursor works if its paramstyle is `qmark`, `format` or `pyformat`. Each `admit`
    then costs two more statements, because the fence uses a savepoint to detect autocommit. That
    does not work in SQLite, so a wrapped SQLite cursor must have a `connection` attribute.
    """

    def __init__(
        self,
        paramstyle: str = "qmark",
        *,
        table: str = "shard_fence",
        insert_verb: str = "INSERT",
        insert_clause: str = "ON CONFLICT DO NOTHING",
    ) -> None:
        require_table_name(table)
        if paramstyle not in _PLACEHOLDERS:
            known = ", ".join(_PLACEHOLDERS)
            raise ValueError(f"paramstyle must be one of {known}, got {paramstyle!r}")
        self.schema: Final = (
            f"CREATE TABLE IF NOT EXISTS {table} (namespace VARCHAR(63) NOT NULL,"
            " shard VARCHAR(256) NOT NULL, epoch BIGINT NOT NULL, PRIMARY KEY (namespace, shard))"
            f" {MYSQL_TABLE_OPTIONS}"
        )
        where = "WHERE namespace = {} AND shard = {}"
        into = f"INTO {table} (namespace, shard, epoch) VALUES ({{}}, {{}}, {{}})"
        self._table: Final = table
        self._placeholder: Final = _PLACEHOLDERS[paramstyle]
        self._is_mysql: Final = bool(_MYSQL_INSERT.search(f"{insert_verb} {insert_clause}"))
        self._update: Final = f"UPDATE {table} SET epoch = {{}} {where} AND epoch <= {{}}"  # noqa: S608 - validated name
        self._select: Final = f"SELECT epoch FROM {table} {where}"  # noqa: S608 - validated name
        self._insert: Final = f"{insert_verb} {into} {insert_clause}"
        self._upsert: Final = f"INSERT {into} ON DUPLICATE KEY UPDATE epoch = GREATEST(epoch, {{}})"

    def admit(self, cursor: Cursor | Executable, owned: Owned) -> None:
        """Record the epoch and lock the shard's row until the caller's transaction ends.

        `cursor` is a DB-API cursor or a SQLAlchemy `Connection` or `Session`. Raises `FencedOut`
        if a higher epoch is stored and `RuntimeError` outside a transaction. `ValueError` means
        that the table has truncated the key or the epoch: use the column types of `schema`. Roll
        back on any error.

        Call it before you read anything. In MariaDB and MySQL, the first read fixes the snapshot,
        so later reads could miss the previous owner's last write. In SQLite, a transaction that
        reads first needs `BEGIN IMMEDIATE`.
        """
        driver = blocking_driver(cursor, self._placeholder)
        _run(driver, self._steps(driver, Token.of(owned)))

    async def admit_async(self, cursor: Executable, owned: Owned) -> None:
        """`admit` for an async cursor, asyncpg connection, `AsyncConnection` or `AsyncSession`."""
        driver = await async_driver(cursor, self._placeholder)
        await _run_async(driver, self._steps(driver, Token.of(owned)))

    def admit_all(
        self, cursor: Cursor | Executable, shards: Iterable[Owned]
    ) -> dict[Token, FencedOut]:
        """`admit` for several shards, in a fixed order and usually in two statements.

        **It returns the rejected shards with their errors, and does not raise `FencedOut`.** Write
        nothing for those shards.
        """
        driver = blocking_driver(cursor, self._placeholder)
        return _run(driver, self._steps_for_all(driver, shards))

    async def admit_all_async(
        self, cursor: Executable, shards: Iterable[Owned]
    ) -> dict[Token, FencedOut]:
        """`admit_all` for the arguments of `admit_async`. It too returns the rejected shards."""
        driver = await async_driver(cursor, self._placeholder)
        return await _run_async(driver, self._steps_for_all(driver, shards))

    def _steps_for_all(
        self, driver: Driver, shards: Iterable[Owned]
    ) -> _Steps[dict[Token, FencedOut]]:
        tokens = sorted(set(map(Token.of, shards)), key=lambda t: (t.namespace, t.key, -t.epoch))
        rejected = {}
        for batch in batched(tokens, _BATCH_SHARDS, strict=False):
            if (yield from self._admit_together(driver, batch)):
                continue
            for token in batch:
                try:
                    yield from self._steps(driver, token)
                except FencedOut as error:
                    rejected[token] = error
        return rejected

    def _admit_together(self, driver: Driver, tokens: Sequence[Token]) -> _Steps[bool]:
        """Return True if all are admitted. Otherwise `_steps` finds out why not."""
        count, namespaces = len(tokens), {token.namespace for token in tokens}
        if len(namespaces) != 1 or len({token.key for token in tokens}) < count:
            return False
        if self._is_mysql or driver.is_mysql:
            alias, lock = "", "FOR UPDATE"
            clause = "ON DUPLICATE KEY UPDATE epoch = GREATEST(epoch, VALUES(epoch))"
        else:  # this locks a row even if it does not update it
            alias, lock = "AS f", ""
            clause = (
                "ON CONFLICT (namespace, shard) DO UPDATE SET epoch = excluded.epoch"
                " WHERE f.epoch < excluded.epoch"
            )
        rows = ", ".join(["({}, {}, {})"] * count)
        insert = f"INSERT INTO {self._table} {alias} (namespace, shard, epoch) VALUES {rows}"  # noqa: S608 - validated name
        values: list[str | int] = []
        for token in tokens:
            values += token.namespace, token.key, token.epoch
        yield Statement(f"{insert} {clause}", tuple(values))
        select = (
            f"SELECT COUNT(*) AS epoch FROM {self._table} WHERE namespace = {{}}"  # noqa: S608 - validated name
            f" AND shard IN ({', '.join(['{}'] * count)})"
            # Without the ELSE, PostgreSQL would take asyncpg's epochs for text.
            f" AND epoch = CASE shard {'WHEN {} THEN {} ' * count} ELSE -epoch - 1 END {lock}"
        )
        arguments: list[str | int] = [*namespaces, *(token.key for token in tokens)]
        for token in tokens:
            arguments += token.key, token.epoch
        admitted = yield Statement(select, tuple(arguments), is_query=True)
        return admitted == count and in_transaction(driver.connection) is True

    def _steps(self, driver: Driver, token: Token) -> _Steps[None]:
        shard, epoch = (token.namespace, token.key), token.epoch
        update = Statement(self._update, (epoch, *shard, epoch))
        if self._is_mysql or driver.is_mysql:
            # In InnoDB, an UPDATE of a missing row takes a gap lock that deadlocks concurrent
            # inserts, and a SELECT without FOR UPDATE can return an old snapshot.
            yield Statement(self._upsert, (*shard, epoch, epoch))
            highest = yield Statement(f"{self._select} FOR UPDATE", shard, is_query=True)
        elif (yield update) == 1:
            highest = epoch
        else:
            yield Statement(self._insert, (*shard, epoch))
            yield update  # another transaction may have inserted the row first
            highest = yield Statement(self._select, shard, is_query=True)
        # Checked afterwards, because most drivers begin the transaction with its first statement.
        yield from _require_transaction(driver)
        if highest is None or highest < epoch:
            raise ValueError(
                f"table {self._table} did not store epoch {epoch} for shard {shard!r}; the epoch"
                " column must be BIGINT, and the namespace and key must fit their columns"
            )
        if epoch < highest:
            raise fenced_out(token, highest)


def require_table_name(table: str) -> None:
    """Raise ValueError unless the name is safe to put into a statement."""
    if _TABLE_NAME.fullmatch(table) is None:
        raise ValueError(f"table must be an unquoted `name` or `schema.name`, got {table!r}")


def _run[T](driver: CursorDriver | SqlAlchemyDriver, steps: _Steps[T]) -> T:
    try:
        statement = next(steps)
        while True:
            try:
                result = driver.run(statement)
            except Exception as error:  # noqa: BLE001 - raised again by the generator
                statement = steps.throw(error)
            else:
                statement = steps.send(result)
    except StopIteration as done:
        return cast("T", done.value)


async def _run_async[T](driver: Driver, steps: _Steps[T]) -> T:
    try:
        statement = next(steps)
        while True:
            try:
                result = await driver.run_async(statement)
            except Exception as error:  # noqa: BLE001 - raised again by the generator
                statement = steps.throw(error)
            else:
                statement = steps.send(result)
    except StopIteration as done:
        return cast("T", done.value)


def _require_transaction(driver: Driver) -> _Steps[None]:
    is_open = in_transaction(driver.connection)
    if is_open is None:
        # Outside a transaction, PostgreSQL rejects the first statement and MySQL the second.
        try:
            yield Statement("SAVEPOINT shard_fence_check")
            yield Statement("RELEASE SAVEPOINT shard_fence_check")
        except Exception as error:
            if "SAVEPOINT" in str(getattr(error, "orig", error)):  # SQLAlchemy wraps the error
                raise RuntimeError(_NO_TRANSACTION) from error
            raise
    elif not is_open:
        raise RuntimeError(_NO_TRANSACTION)
