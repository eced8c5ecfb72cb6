"""The statements of `SqlStore`, as blocking functions on one connection.

A write takes effect only if three conditions hold. The shard's fence has the writer's epoch, which
keeps a former owner out. The row is as the writer last saw it, which protects outside edits. And
the statement has not expired, so one that was delayed cannot arrive after the key's deletion.

A load raises the shard's fence before it reads. With row versions alone, a former owner could write
after the load, and the new owner would lose. A row with the writer's epoch and a lower version is
that writer's earlier write, and is overwritten. A batch is one statement that skips locked rows, so
one of them delays no other.
"""

# ruff: noqa: S608 - the table's name is validated, and all data are arguments

import contextlib
import functools
import time
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from msgspec import Struct
from msgspec.structs import astuple

from shard_coordinator.fencing.sql import MYSQL_TABLE_OPTIONS, SqlFence, require_table_name
from shard_coordinator.fencing.tokens import Token
from shard_coordinator.stored.database.databases import (
    Columns,
    Connection,
    LockedError,
    StalledError,
    require_primary,
)
from shard_coordinator.stored.database.key_columns import NarrowKeys, require_exact_keys
from shard_coordinator.stored.database.message_queries import MessageQueries
from shard_coordinator.stored.database.note_tables import check_grants, note_schemas
from shard_coordinator.stored.database.note_writes import NoteWrites
from shard_coordinator.stored.database.statements import Statement
from shard_coordinator.stored.database.urls import Database
from shard_coordinator.stored.notes import Note

_FENCE_COLUMNS: Final[Columns] = {"ns": str, "shard": str, "fence": int}
_READ_COLUMNS: Final[Columns] = _FENCE_COLUMNS | {"name": str, "place": int}
_WRITE_COLUMNS: Final[Columns] = _FENCE_COLUMNS | {
    "name": str,
    "body": bytes,
    "new_version": int,
    "new_epoch": int,
    "seen_version": int,
    "seen_epoch": int,
}
_ROW_IS_SEEN: Final = "s.version = w.seen_version AND s.epoch = w.seen_epoch"
_NOBODY: Final = Token("", "", 0)  # no shard has an empty name
_STALLED_MAX: Final = 3


class Row(Struct, frozen=True, gc=False):
    """What identifies one state of a row."""

    version: int
    epoch: int


_NO_ROW: Final = Row(0, 0)


class Read(NamedTuple):
    """A key to read."""

    token: Token
    key: str


class Found(NamedTuple):
    """What the tables had for a key at one moment."""

    fence: int  # the epoch of the shard's fence; -1 if it has none
    row: Row | None
    text: bytes | None  # None without a row, and while the fence is lower than the reader's epoch


class Write(Struct, frozen=True):
    """A key to save or delete."""

    token: Token
    key: str
    text: bytes  # empty for a deletion
    seen: Row | None
    new: Row | None  # its version is 1 exactly if `seen` is None
    notes: tuple[Note, ...] = ()  # they are committed with it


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
    """Creates its tables if they are missing. A call must not have a key twice."""

    def __init__(self, connection: Connection, database: Database, name: str) -> None:
        self._connection: Final = connection
        self._kind: Final = database.kind
        self._name: Final = name
        self._clock_offset_s = 0.0  # from this process's monotonic time to the server's time
        self._may_write = False
        for table, create in (("shard_fence", SqlFence().schema), (name, schema(database, name))):
            self._create(table, create)
        self._narrow_keys: Final = NarrowKeys(connection, database, name)
        shard = self._narrow_keys.comparable("shard", "w.shard")
        key = self._narrow_keys.comparable("state_key", "w.name")
        self._fence_of_w: Final = f"f.namespace = w.ns AND f.shard = {shard}"
        self._row_of_w: Final = f"s.namespace = w.ns AND s.state_key = {key}"
        self.read([Read(_NOBODY, "")])
        key_columns = {name: "state_key", "shard_fence": "shard"}
        require_exact_keys(connection, database, key_columns, self._narrow_keys)

    @functools.cached_property
    def for_notes(self) -> Connection:
        """The connection, once the tables for notes exist. Only a program with notes gets them."""
        if not self._connection.can_execute_together:
            raise TypeError("`once` and `send` need SQLite, PostgreSQL or MariaDB, and not MySQL")
        for table, create in note_schemas(self._kind).items():
            self._create(table, create)
        return self._connection

    @property
    def messages(self) -> MessageQueries:
        """The statements that deliver the messages to this table's keys."""
        return MessageQueries(self.for_notes, self._kind, self._name)

    def prepare_notes(self, marks: Iterable[Token]) -> None:
        """Raise unless notes can be written, and then leave the marks; see `note_access.py`."""
        check_grants(self.for_notes)
        self.raise_fences(marks)

    def _create(self, table: str, create: str) -> None:
        # Look first, because the user may not be allowed to create tables. Look again after an
        # error, because PostgreSQL rejects one of two concurrent creations.
        if not self._exists(table):
            try:
                self._connection.execute(create)
            except Exception:
                if not self._exists(table):
                    raise

    def _exists(self, table: str) -> bool:
        try:
            self._connection.select("1", f"FROM {table} WHERE 1 = 0")
        except LockedError:
            raise
        except Exception:  # noqa: BLE001 - each driver has its own class
            return False
        return True

    def _require_no_stall(self) -> None:
        """Refuse the first write of a connection while earlier writes are stalled on the server.

        A commit that waits for a standby ignores its timeout and a closed socket, so each retry
        would leave another server process behind. Cancelling it would commit without the standby.
        The server is asked, because only it knows when they end, and a new primary has none.
        """
        if self._may_write:
            return
        count = 0
        with contextlib.suppress(Exception):  # the user may not be allowed to list statements
            count = self._connection.count_stalled()
        if count >= _STALLED_MAX:
            raise StalledError(
                f"the database has not finished {count} earlier writes of this process;"
                " its commits may be waiting for a synchronous standby, or for its disk"
            )
        self._may_write = True

    def probe(self, deadline: float) -> None:
        """Raise unless the table can be read and written."""
        self.read([Read(_NOBODY, "")])
        write = Write(_NOBODY, "", b"null", None, Row(1, 0))
        self._connection.execute(*self._upsert([write], deadline))

    def read(self, reads: Sequence[Read | Write]) -> list[Found]:
        """Read without locks."""
        connection = self._connection
        self._narrow_keys.require_room(
            state_key=(one.key for one in reads), shard=(one.token.key for one in reads)
        )
        w = connection.rows(
            _READ_COLUMNS, [(*_columns(one.token), one.key, n) for n, one in enumerate(reads)]
        )
        value = "CAST(s.value AS TEXT)" if self._kind == "sqlite" else "s.value"
        columns = (
            f"{connection.is_read_only}, {connection.now}, w.place, f.epoch, s.version, s.epoch,"
            f" CASE WHEN f.epoch >= w.fence THEN {value} END"
        )
        fence = self._lookup("shard_fence", "f", self._fence_of_w)
        row = self._lookup(self._name, "s", self._row_of_w)
        rows = connection.select(columns, f"FROM {w.sql} {fence} {row}", w.arguments)
        is_read_only, now, *_ = rows[0]
        require_primary(is_read_only)
        self._clock_offset_s = float(now) - time.monotonic()
        return [_found(*row[3:]) for row in sorted(rows, key=lambda row: int(row[2]))]

    def server_ms(self, monotonic_s: float) -> int:
        """Return the server's time at that moment. It is early by the delay of the last read."""
        return int(1000 * (monotonic_s + self._clock_offset_s))

    def _lookup(self, table: str, alias: str, condition: str) -> str:
        """Join by the primary key, whatever the statistics say about the table."""
        if self._kind == "postgresql":
            one_row = f"SELECT * FROM {table} {alias} WHERE {condition} LIMIT 1"
            return f"LEFT JOIN LATERAL ({one_row}) {alias} ON true"
        hint = "FORCE INDEX (PRIMARY)" if self._kind == "mysql" else ""
        return f"LEFT JOIN {table} {alias} {hint} ON {condition}"

    def raise_fences(self, tokens: Iterable[Token]) -> None:
        """Keep the former owners of these shards out. It waits for their writes in progress."""
        self._require_no_stall()
        highest = {(t.namespace, t.key): t for t in sorted(tokens, key=_columns)}
        w = self._connection.rows(_FENCE_COLUMNS, [_columns(token) for token in highest.values()])
        if self._kind == "mysql":
            update = "DUPLICATE KEY UPDATE epoch = GREATEST(shard_fence.epoch, VALUES(epoch))"
        else:
            update = (
                "CONFLICT (namespace, shard) DO UPDATE SET epoch = excluded.epoch"
                " WHERE shard_fence.epoch < excluded.epoch"
            )
        self._connection.execute(
            "INSERT INTO shard_fence (namespace, shard, epoch)"
            f" SELECT w.ns, w.shard, w.fence FROM {w.sql}"
            f" WHERE {self._connection.durable} ON {update}",
            w.arguments,
        )

    def remove_fence(self, token: Token) -> None:
        """Only for a mark. A shard's fence must stay, or a paused owner could write again."""
        self._connection.execute(
            "DELETE FROM shard_fence WHERE namespace = ? AND shard = ?", _columns(token)[:2]
        )

    def remove_marks(self, prefix: str, *, below_epoch: int) -> None:
        """Remove old fences that belong to no namespace."""
        self._connection.execute(
            "DELETE FROM shard_fence WHERE namespace = '' AND shard LIKE ? AND epoch < ?",
            [f"{prefix}%", below_epoch],
        )

    def write(self, writes: Sequence[Write], deadline: float) -> tuple[int, list[Found] | None]:
        """Write values, or delete one key, in one commit with their notes.

        Returns how many rows were changed. Unless all were, it also returns what it then finds.
        """
        self._require_no_stall()
        count, expected = 0, len(writes)
        if self._kind == "mysql":  # it counts an updated row twice
            expected += sum(None not in (write.seen, write.new) for write in writes)
        is_deletion = writes[0].new is None
        first = self._delete(writes[0], deadline) if is_deletion else self._upsert(writes, deadline)
        if first is not None:
            with contextlib.suppress(LockedError):
                count = self._commit(first, expected, writes)
        return count, None if count == expected else self.read(writes)

    def _commit(self, first: Statement, expected: int, writes: Sequence[Write]) -> int:
        owned = [(one.token.namespace, one.key, one.notes) for one in writes if one.notes]
        if not owned:
            return self._connection.execute(*first)
        rest = NoteWrites(self.for_notes, self._kind, self._name).statements(owned)
        return self._connection.execute_together(first, expected, list(rest))

    def _upsert(self, writes: Sequence[Write], deadline: float) -> Statement:
        connection, name = self._connection, self._name
        w = connection.rows(_WRITE_COLUMNS, list(map(_write_columns, writes)))
        insert = (
            f"INSERT INTO {name} (namespace, state_key, value, version, epoch)"
            f" SELECT w.ns, w.name, w.body, w.new_version, w.new_epoch FROM {w.sql}"
        )
        # A row that exists although none was seen stays as it is: its new version would be 1.
        if self._kind == "mysql":
            updates = ", ".join(
                f"{name}.{column} = IF(VALUES(version) > 1, VALUES({column}), {name}.{column})"
                for column in ("value", "version", "epoch")
            )
            rest = (
                f"STRAIGHT_JOIN shard_fence f FORCE INDEX (PRIMARY) ON {self._fence_of_w}"
                f" {self._lookup(name, 's', self._row_of_w)}"
                f" WHERE {connection.now} < ? AND f.epoch = w.fence"
                f" AND (w.new_version = 1 OR {_ROW_IS_SEEN}) {connection.lock_shared}"
                f" ON DUPLICATE KEY UPDATE {updates}"
            )
        else:
            rest = (
                f"WHERE {connection.durable} AND {connection.now} < ? AND w.fence ="
                " (SELECT f.epoch FROM shard_fence f"
                f" WHERE {self._fence_of_w} {connection.lock_shared})"
                f" AND (w.new_version = 1 OR (SELECT {_ROW_IS_SEEN} FROM {name} s"
                f" WHERE {self._row_of_w} {connection.lock_exclusive}))"
                " ON CONFLICT (namespace, state_key) DO UPDATE SET value = excluded.value,"
                " version = excluded.version, epoch = excluded.epoch WHERE excluded.version > 1"
            )
        expires_at = deadline + self._clock_offset_s
        return Statement(f"{insert} {rest}", [*w.arguments, expires_at])

    def _delete(self, write: Write, deadline: float) -> Statement | None:
        if write.seen is None:
            return None
        connection, (namespace, shard, epoch) = self._connection, _columns(write.token)
        fence = "SELECT f.epoch FROM shard_fence f WHERE f.namespace = ? AND f.shard = ?"
        expires_at = deadline + self._clock_offset_s
        return Statement(
            f"DELETE FROM {self._name} WHERE {connection.durable}"
            " AND namespace = ? AND state_key = ? AND version = ?"
            f" AND epoch = ? AND {connection.now} < ? AND ({fence} {connection.lock_shared}) = ?",
            [namespace, write.key, *astuple(write.seen), expires_at, namespace, shard, epoch],
        )


def _columns(token: Token) -> tuple[str, str, int]:
    return token.namespace, token.key, token.epoch


def _write_columns(write: Write) -> tuple[object, ...]:
    token, new, seen = write.token, write.new or _NO_ROW, write.seen or _NO_ROW
    return (
        token.namespace,
        token.key,
        token.epoch,
        write.key,
        write.text,
        new.version,
        new.epoch,
        seen.version,
        seen.epoch,
    )


def _found(fence: Any, version: Any, epoch: Any, text: str | bytes | None) -> Found:
    return Found(
        -1 if fence is None else int(fence),
        None if version is None else Row(int(version), int(epoch)),
        text.encode() if isinstance(text, str) else text,
    )
