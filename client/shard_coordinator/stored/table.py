"""The SQL table of `SqlStore`, as blocking functions on one connection.

The fence of a key's shard keeps a former owner out. Each row also has a version, for a key that two
different shards write, as they can while `shard_count` changes. A batch of any size takes a fixed
number of statements.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple, TypeVar

from shard_coordinator.errors import FencedOut
from shard_coordinator.fencing.sql import MYSQL_TABLE_OPTIONS, SqlFence, require_table_name
from shard_coordinator.fencing.tokens import Token
from shard_coordinator.stored.databases import BEGIN, Database

T = TypeVar("T")

_ADMITTED_MAX: Final = 10_000


class Receipt(NamedTuple):
    """What a load saw. A write needs the row to be unchanged, or last written by this owner."""

    version: int  # 0 without a row
    epoch: int


class Read(NamedTuple):
    """A key to load."""

    token: Token
    key: str


class Write(NamedTuple):
    """A key to save."""

    token: Token
    key: str
    text: bytes
    receipt: Receipt


def schema(database: Database, name: str) -> str:
    """Return the statement that creates the table."""
    require_table_name(name)
    is_mysql = database.kind == "mysql"
    # The value is last, because SQLite reads all of it to reach a later column.
    return (
        f"CREATE TABLE IF NOT EXISTS {name} (namespace VARCHAR(63) NOT NULL,"
        " state_key VARCHAR(256) NOT NULL, version BIGINT NOT NULL, epoch BIGINT NOT NULL,"
        f" value {'LONGTEXT' if is_mysql else 'TEXT'} NOT NULL, PRIMARY KEY (namespace, state_key))"
        f" {MYSQL_TABLE_OPTIONS if is_mysql else ''}"
    )


class Table:
    """Use it from one thread. All keys of one call must be in the same namespace."""

    def __init__(self, database: Database, name: str) -> None:
        self._database: Final = database
        self._name: Final = name
        self._fence: Final = SqlFence(database.paramstyle)
        self._connection: Any = None
        self._admitted: Final[set[Token]] = set()  # loads under these need no transaction

    def read(self, reads: Sequence[Read]) -> list[tuple[str | None, Receipt] | FencedOut]:
        """Return the JSON text of each key, or None if it has no row."""
        return self._run(lambda cursor: self._read(cursor, reads))

    def write(self, writes: Sequence[Write]) -> list[FencedOut | None]:
        """Write in one transaction. Return the reason for each key that was left out."""
        return self._run(lambda cursor: self._write(cursor, writes))

    def close(self) -> None:
        """Close the connection, which rolls back its transaction."""
        connection, self._connection = self._connection, None
        if connection is not None:
            with contextlib.suppress(Exception):  # it may be broken
                connection.close()

    def _run(self, work: Callable[[Any], T]) -> T:
        if self._connection is not None:
            try:
                return work(self._connection.cursor())
            except Exception:  # noqa: BLE001 - the server may have closed an idle connection
                self.close()
        try:
            self._connection = self._database.connect()
            self._create(self._connection.cursor())
            return work(self._connection.cursor())
        except Exception:
            self.close()
            raise

    def _create(self, cursor: Any) -> None:
        tables = {"shard_fence": self._fence.schema, self._name: schema(self._database, self._name)}
        for name, create in tables.items():
            # Look first, because the user may not be allowed to create tables. Look again after an
            # error, because PostgreSQL rejects one of two concurrent creations.
            if not _exists(cursor, name):
                try:
                    cursor.execute(create)
                except Exception:
                    if not _exists(cursor, name):
                        raise

    @contextlib.contextmanager
    def _fenced(self, cursor: Any, tokens: Iterable[Token]) -> Iterator[dict[Token, FencedOut]]:
        cursor.execute(BEGIN[self._database.kind])
        yield self._fence.admit_all(cursor, tokens)
        cursor.execute("COMMIT")

    def _select(
        self, cursor: Any, columns: str, keys: Sequence[Read | Write], lock: str = ""
    ) -> Any:
        marks = ", ".join("?" * len(keys))
        rest = f"FROM {self._name} WHERE namespace = ? AND state_key IN ({marks}) {lock}"
        arguments = [keys[0].token.namespace, *(one.key for one in keys)]
        rows = self._database.select(cursor, f"state_key, {columns}", rest, arguments)
        return {key: others for key, *others in rows}

    def _read(
        self, cursor: Any, reads: Sequence[Read]
    ) -> list[tuple[str | None, Receipt] | FencedOut]:
        rejected: dict[Token, FencedOut] = {}
        if new := {read.token for read in reads} - self._admitted:
            with self._fenced(cursor, new) as rejected:
                pass  # from now on, no former owner can change what is read
            if len(self._admitted) > _ADMITTED_MAX:
                self._admitted.clear()
            self._admitted.update(new - rejected.keys())
        rows = self._select(cursor, "value, version", reads)
        results: list[tuple[str | None, Receipt] | FencedOut] = []
        for token, key in reads:
            text, version = rows.get(key, (None, 0))
            results.append(rejected.get(token) or (text, Receipt(version, token.epoch)))
        return results

    def _write(self, cursor: Any, writes: Sequence[Write]) -> list[FencedOut | None]:
        results: list[FencedOut | None] = []
        new: list[object] = []
        existing: list[object] = []
        with self._fenced(cursor, (write.token for write in writes)) as rejected:
            lock = "" if self._database.kind == "sqlite" else "FOR UPDATE"
            rows = self._select(cursor, "version, epoch", writes, lock)
            for token, key, text, receipt in writes:
                version, epoch = rows.get(key, (0, receipt.epoch))
                error = rejected.get(token)
                if error is None and version != receipt.version and epoch != receipt.epoch:
                    detail = f"key {key!r} was changed by another writer since it was loaded"
                    error = FencedOut(detail, epoch=token.epoch, highest=token.epoch)
                if error is None:
                    row = (token.namespace, key, text.decode(), version + 1, receipt.epoch)
                    (existing if key in rows else new).extend(row)
                results.append(error)
            self._insert(cursor, new, "")  # fails if another shard has just inserted the key
            self._insert(cursor, existing, self._replacing())
        return results

    def _insert(self, cursor: Any, values: list[object], clause: str) -> None:
        if values:
            rows = ", ".join(["(?, ?, ?, ?, ?)"] * (len(values) // 5))
            into = f"INTO {self._name} (namespace, state_key, value, version, epoch)"
            self._database.execute(cursor, f"INSERT {into} VALUES {rows} {clause}", values)  # noqa: S608 - validated name

    def _replacing(self) -> str:
        columns = ("value", "version", "epoch")
        if self._database.kind == "mysql":
            return "ON DUPLICATE KEY UPDATE " + ", ".join(f"{c} = VALUES({c})" for c in columns)
        assignments = ", ".join(f"{c} = excluded.{c}" for c in columns)
        return f"ON CONFLICT (namespace, state_key) DO UPDATE SET {assignments}"


def _exists(cursor: Any, table: str) -> bool:
    try:
        cursor.execute(f"SELECT 1 FROM {table} WHERE 1 = 0")  # noqa: S608 - validated name
        cursor.fetchall()
    except Exception:  # noqa: BLE001 - each driver has its own class
        return False
    return True
