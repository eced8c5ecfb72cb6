"""A connection to each kind of database, and how its SQL differs from the others'.

Every statement is a transaction of its own, and reaches the server whole before it takes a lock. A
client that freezes or vanishes therefore holds none.

PostgreSQL gets `PREPARE` and `EXECUTE` in the simple protocol, because the extended one holds locks
until a further message arrives. Behind a pooler, the connection falls back to plain statements.
"""

import abc
import contextlib
import functools
import hashlib
import importlib
import itertools
import os
import secrets
import socket
import ssl
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from shard_coordinator._support.secret_values import HiddenFrames
from shard_coordinator.stored.database.checkpoints import Checkpoints
from shard_coordinator.stored.database.primary import connect_to_primary
from shard_coordinator.stored.database.statements import Statement
from shard_coordinator.stored.database.urls import Database, mysql_tls
from shard_coordinator.stored.database.write_turns import (
    ATTEMPT_S,
    BusyError,
    WriteTurns,
    repeat_while_busy,
)

CONNECT_S: Final = 5
LOCK_WAIT_S: Final = 1  # on a server, for the few locks that a statement cannot skip
_STALLED_S: Final = 2 * LOCK_WAIT_S
_SQLITE_OTHER_ARGUMENTS: Final = 16  # that a statement may have beside its rows
_PROGRAM_ID: Final = secrets.token_hex(6)  # process IDs repeat on other machines
_POSTGRESQL_DEFAULTS: Final = {
    "connect_timeout": CONNECT_S,
    # These notice a server that has vanished without closing the connection.
    "keepalives_idle": CONNECT_S,
    "keepalives_interval": 1,
    "tcp_user_timeout": 2000 * CONNECT_S,
}
# A statement of its own would add a sixth to the server's work. Reading the setting only once would
# lower a stricter one after a reload. The subquery runs once, before the first row is written.
_POSTGRESQL_DURABLE: Final = (
    "(SELECT CASE current_setting('synchronous_commit')"
    " WHEN 'off' THEN set_config('synchronous_commit', 'local', true) ELSE '' END) IS NOT NULL"
)
_POSTGRESQL_LOCK_TIMEOUT: Final = b"55P03"
_POSTGRESQL_PREPARED_ELSEWHERE: Final = {b"26000", b"42P05"}
_POSTGRESQL_DENIALS: Final = {b"42501", b"23502"}  # a privilege, and NOT NULL on an added column
_POSTGRESQL_CHECK_VIOLATION: Final = b"23514"
_POSTGRESQL_UNTRANSLATABLE: Final = b"22P05"
_POSTGRESQL_REFUSALS: Final = (b"22", b"23", b"P0")  # the classes for data, constraints and RAISE
_MYSQL_LOCK_ERRORS: Final = {1205, 1213}  # a timeout, and a deadlock
_MYSQL_DENIALS: Final = {1142, 1143}  # for a table, and for a column
# A duplicate, a value that is too long, two for foreign keys, SIGNAL, and two for CHECK.
_MYSQL_REFUSALS: Final = {1062, 1406, 1451, 1452, 1644, 3819, 4025}
_MYSQL_INCORRECT_STRING: Final = 1366
_MYSQL_FLUSHES_AT_COMMIT: Final = {1, 3}  # MariaDB's 3 also flushes when it prepares
_MYSQL_PACKET_OVERHEAD: Final = 16
_MYSQL_CA_ADVICE: Final = (
    "the URL's `ssl_ca` must name the CA of the server's certificate, and no other is then trusted"
)

Columns = dict[str, type]
"""Each is `int`, `str`, or `bytes` for a text in UTF-8 that may be large."""


class LockedError(Exception):
    """A statement did nothing, because it could not get a lock in time."""


class StalledError(Exception):
    """A statement was not sent, because the server has not finished earlier ones."""


class RefusedError(Exception):
    """A statement did nothing, because of its size, a constraint or a trigger."""


class TooLargeError(RefusedError):
    """A statement did nothing, because of its size."""


class CharacterError(RefusedError):
    """A statement did nothing, because the database's or a column's encoding lacks a character."""


class DeniedError(RefusedError):
    """A statement did nothing, because of a privilege, column or partition that all rows need."""


def require_primary(is_read_only: Any) -> None:
    """Raise if `Connection.is_read_only` was true, because what was read may be out of date."""
    if int(is_read_only):
        raise ConnectionError("the database is read-only, as a standby or a former primary is")


class Connection(abc.ABC):
    """Use it from one thread. Statements have `?` for each argument."""

    now: str
    """An expression for the server's time in seconds."""
    is_read_only: str
    """An expression that is 1 on a standby, or on a former primary."""
    lock_shared = lock_exclusive = ""
    """Clauses that lock the selected rows, and leave out those that another session has locked."""
    durable = "1 = 1"
    """A true condition that each write must have. It makes the commit wait for the disk."""
    unsafe_settings: tuple[str, ...] = ()
    """The server's settings that let a crash lose commits, and that a connection cannot change."""
    integer = "BIGINT"
    """The type for a `CAST`."""
    is_written = "1 = 1"
    """In `execute_together`, whether the first has written the row of `w.ns` and `w.owner`."""
    can_execute_together = True

    @abc.abstractmethod
    def execute(self, sql: str, arguments: Sequence[object] = ()) -> int:
        """Return the number of changed rows."""

    @abc.abstractmethod
    def execute_together(self, first: Statement, expected: int, rest: Sequence[Statement]) -> int:
        """Commit the statements as one, and return the number of rows that the first has changed.

        The others act only on behalf of those rows. Where they cannot tell which these are, nothing
        is changed unless the number is as expected.
        """

    @abc.abstractmethod
    def execute_returning(self, sql: str, arguments: Sequence[object] = ()) -> list[Any]:
        """Return the rows that the statement gives."""

    def query(self, columns: str, query: Statement) -> list[Any]:
        """Return these columns of a query's rows, in any order."""
        return self.select(columns, f"FROM ({query.sql}) q", query.arguments)

    @contextlib.contextmanager
    def without_sorts(self) -> Iterator[None]:
        """In this block, an `ORDER BY` uses the index that has its order."""
        yield

    def is_among(self, column: str, texts: Sequence[str]) -> Statement:
        """Return a condition that can use the column's index."""
        return Statement(f"{column} IN ({', '.join('?' * len(texts))})", texts)

    @abc.abstractmethod
    def select(self, columns: str, rest: str, arguments: Sequence[object] = ()) -> list[Any]:
        """Return the rows of `SELECT columns rest`. Numbers may come as their text."""

    @abc.abstractmethod
    def rows(self, columns: Columns, rows: Sequence[Sequence[object]]) -> Statement:
        """Return a table expression that gives these rows the name `w`."""

    @abc.abstractmethod
    def close(self) -> None:
        """Close the connection."""

    def count_stalled(self) -> int:
        """Return how many statements of this process the server has been running for too long."""
        return 0

    def abort(self) -> None:  # noqa: B027 - most drivers have a timeout of their own
        """End the running statement. Safe in any thread."""


def connect(database: Database, timeout_s: float, search_s: float = CONNECT_S) -> Connection:
    """Connect. `timeout_s` limits each statement, and `search_s` those that look for a primary."""
    with HiddenFrames():
        if database.kind == "sqlite":
            return _Sqlite(database.options)
        if database.kind == "postgresql":
            return _Postgresql(database.options, timeout_s, search_s)
        return _Mysql(database.options, timeout_s)


def _process_comment() -> str:
    """Return what this process's statements begin with, also for a server behind a pooler."""
    return f"/* SqlStore {_PROGRAM_ID}-{os.getpid()} */"


def _flatten(rows: Sequence[Sequence[object]]) -> list[object]:
    return [value.decode() if isinstance(value, bytes) else value for row in rows for value in row]


class _Sqlite(Connection):
    now = "(julianday('now') - 2440587.5) * 86400"
    is_read_only = "0"

    def __init__(self, options: dict[str, Any]) -> None:
        self._sqlite3: Final = importlib.import_module("sqlite3")
        open_file = functools.partial(
            self._sqlite3.connect,
            **options,
            timeout=ATTEMPT_S,
            isolation_level=None,
            cached_statements=16,
        )
        self._connection: Final = open_file()
        with contextlib.ExitStack() as on_error:
            on_error.callback(self._connection.close)
            self._run("PRAGMA journal_mode = WAL").fetchall()  # reads then never wait for a write
            self._run("PRAGMA synchronous = FULL")  # some builds have a lower default in WAL mode
            file = self._find_file()
            self._turns: Final = WriteTurns(file)
            self._checkpoints: Final = Checkpoints(self._sqlite3, self._connection, open_file, file)
            on_error.pop_all()

    def _find_file(self) -> Path:
        """Return the path with links resolved. It need not be UTF-8."""
        self._connection.text_factory = bytes
        path = self._run("PRAGMA database_list").fetchall()[0][2]
        self._connection.text_factory = str
        return Path(os.fsdecode(path))

    def _run(self, sql: str, arguments: Sequence[object] = (), *, is_write: bool = False) -> Any:
        repeat = self._turns.run if is_write else repeat_while_busy
        attempt = functools.partial(self._attempt, sql, arguments, is_write=is_write)
        try:
            return repeat(attempt, time.monotonic() + CONNECT_S - LOCK_WAIT_S)
        except BusyError as error:
            raise LockedError(error) from error

    def _attempt(self, sql: str, arguments: Sequence[object], *, is_write: bool) -> Any:
        try:
            if is_write:
                self._checkpoints.run_if_due()
            return self._connection.execute(sql, arguments)
        except self._sqlite3.Error as error:
            name = getattr(error, "sqlite_errorname", "")
            if name.startswith("SQLITE_BUSY"):
                raise BusyError(error) from error
            if name == "SQLITE_CONSTRAINT_NOTNULL":
                raise DeniedError(error) from error
            if name == "SQLITE_TOOBIG":
                raise TooLargeError(error) from error
            if name.startswith("SQLITE_CONSTRAINT"):
                raise RefusedError(error) from error
            raise

    def execute(self, sql: str, arguments: Sequence[object] = ()) -> int:
        return int(self._run(sql, arguments, is_write=True).rowcount)

    def execute_together(self, first: Statement, expected: int, rest: Sequence[Statement]) -> int:
        self._run("BEGIN IMMEDIATE", is_write=True)
        try:
            if self._run(*first).rowcount != expected:
                return 0
            for statement in rest:
                self._run(*statement)
            self._run("COMMIT")
        finally:
            if self._connection.in_transaction:
                self._run("ROLLBACK")
        return expected

    def execute_returning(self, sql: str, arguments: Sequence[object] = ()) -> list[Any]:
        return list(self._run(sql, arguments, is_write=True).fetchall())

    def select(self, columns: str, rest: str, arguments: Sequence[object] = ()) -> list[Any]:
        # sqlite3 releases the GIL for each row, and a busy event loop keeps it for milliseconds.
        cursor = self._run(f"SELECT json_group_array(json_array({columns})) {rest}", arguments)
        return msgspec.json.decode(cursor.fetchall()[0][0], type=list)

    def rows(self, columns: Columns, rows: Sequence[Sequence[object]]) -> Statement:
        """With too many arguments, the rows go as one JSON text, which is slower."""
        arguments, width = _flatten(rows), len(columns)
        limit = self._connection.getlimit(self._sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)
        if len(arguments) + _SQLITE_OTHER_ARGUMENTS > limit:  # it is 999 before SQLite 3.32
            items = (f"json_extract(value, '$[{n}]') AS {name}" for n, name in enumerate(columns))
            text = msgspec.json.encode(list(itertools.batched(arguments, width, strict=True)))
            return Statement(f"(SELECT {', '.join(items)} FROM json_each(?)) AS w", [text.decode()])  # noqa: S608 - constant names
        values = ", ".join([f"({', '.join('?' * width)})"] * len(rows))
        sql = f"(WITH v({', '.join(columns)}) AS (VALUES {values}) SELECT * FROM v) AS w"  # noqa: S608 - likewise
        return Statement(sql, arguments)

    def close(self) -> None:
        self._turns.close()
        self._checkpoints.close()
        self._connection.close()


class _Postgresql(Connection):
    """Sends each statement and its settings as one message of the simple protocol.

    In the extended protocol, a statement keeps its locks until a further message arrives.
    """

    now = "date_part('epoch', clock_timestamp())"
    is_read_only = "(current_setting('transaction_read_only') = 'on')::int"
    lock_shared = "FOR SHARE SKIP LOCKED"
    lock_exclusive = "FOR UPDATE SKIP LOCKED"
    is_written = "(w.ns, w.owner) IN (SELECT namespace, state_key FROM written)"

    def __init__(self, options: dict[str, Any], timeout_s: float, search_s: float) -> None:
        self._psycopg: Final = importlib.import_module("psycopg")
        options = _POSTGRESQL_DEFAULTS | options | {"client_encoding": "utf8"}
        self._connection: Final = connect_to_primary(self._psycopg, options, search_s)
        # A copy, so that `abort` never meets a number that has been closed and used again.
        self._socket: Final = socket.socket(fileno=socket.dup(self._connection.fileno()))
        self._prepared: dict[str, bytes] | None = {}  # None behind a pooler
        # Set per transaction, so that they hold behind a pooler, and reach none of its other users.
        self._settings = (
            f"{_process_comment()} SET TRANSACTION ISOLATION LEVEL READ COMMITTED;"
            f" SET LOCAL lock_timeout = {LOCK_WAIT_S * 1000};"
            f" SET LOCAL statement_timeout = {min(round(timeout_s * 1000), 2**31 - 1)};"
            # The planner would keep a plan that it made while the table was small.
            " SET LOCAL enable_seqscan = off; SET LOCAL jit = off;"
        ).encode()
        if self._has_lz4():  # the default compression takes most of the CPU of a large write
            self._settings += b" SET LOCAL default_toast_compression = lz4;"
        with contextlib.ExitStack() as on_error:
            on_error.callback(self.close)
            self._check_durability()
            on_error.pop_all()

    def _check_durability(self) -> None:
        ((may_set, synchronous_commit, fsync),) = self.select(
            "has_function_privilege('set_config(text, text, boolean)', 'EXECUTE'),"
            " current_setting('synchronous_commit'), current_setting('fsync')",
            "",
        )
        if may_set == b"t":  # some who use row security revoke it
            self.durable = _POSTGRESQL_DURABLE
        elif synchronous_commit == b"off":
            self.unsafe_settings += ("synchronous_commit=off",)
        if fsync == b"off":
            self.unsafe_settings += ("fsync=off",)

    def _has_lz4(self) -> bool:
        """It needs PostgreSQL 14, and a build with that library."""
        result = self._send(
            b"SELECT 1 FROM pg_settings"
            b" WHERE name = 'default_toast_compression' AND 'lz4' = ANY(enumvals)"
        )
        return bool(result.ntuples)

    def _send(self, statement: bytes) -> Any:
        return self._connection.pgconn.exec_(self._settings + statement)

    def _run(self, sql: str, arguments: Sequence[object]) -> Any:
        literals = [self._literal(argument) for argument in arguments]
        result = self._run_prepared(sql, literals) if literals else None
        if result is None:
            parts = sql.encode().split(b"?")
            result = self._send(b"".join(map(bytes.__add__, parts, [*literals, b""])))
        if result.status == self._psycopg.pq.ExecStatus.FATAL_ERROR:
            # Only the primary message, because the details quote the statement and its data.
            text = result.error_field(self._psycopg.pq.DiagnosticField.MESSAGE_PRIMARY)
            text = (text or result.error_message).decode(errors="replace").strip()
            state = self._state(result) or b""
            if state == _POSTGRESQL_LOCK_TIMEOUT:
                raise LockedError(text)
            if state in _POSTGRESQL_DENIALS or self._lacks_partition(result):
                raise DeniedError(text)
            if state == _POSTGRESQL_UNTRANSLATABLE:
                raise CharacterError(text)
            if state.startswith(_POSTGRESQL_REFUSALS):
                raise RefusedError(text)
            raise self._psycopg.OperationalError(text)
        return result

    def _lacks_partition(self, result: Any) -> bool:
        """That error is a violated check which names a table, but no constraint."""
        fields = self._psycopg.pq.DiagnosticField
        return (
            self._state(result) == _POSTGRESQL_CHECK_VIOLATION
            and result.error_field(fields.TABLE_NAME) is not None
            and result.error_field(fields.CONSTRAINT_NAME) is None
        )

    def _run_prepared(self, sql: str, literals: list[bytes]) -> Any:
        """Return None if prepared statements do not work on this connection."""
        if self._prepared is None:
            return None
        if (name := self._prepared.get(sql)) is None:
            # The name depends on the text, because a pooler shares statements between its clients.
            name = b"shard_state_" + hashlib.sha256(sql.encode()).hexdigest()[:32].encode()
            first, *others = sql.split("?")
            text = first + "".join(f"${n}{part}" for n, part in enumerate(others, start=1))
            if self._state(self._send(b"PREPARE %b AS %b" % (name, text.encode()))) == b"55P03":
                raise LockedError("the table is locked")
            self._prepared[sql] = name
        result = self._send(b"EXECUTE %b(%b)" % (name, b", ".join(literals)))
        if self._state(result) in _POSTGRESQL_PREPARED_ELSEWHERE:
            self._prepared = None
            return None
        return result

    def _state(self, result: Any) -> bytes | None:
        state: bytes | None = result.error_field(self._psycopg.pq.DiagnosticField.SQLSTATE)
        return state

    def _literal(self, argument: object) -> bytes:
        if isinstance(argument, list):
            return b"ARRAY[%b]" % b", ".join(map(self._literal, argument))
        text = argument if isinstance(argument, bytes) else str(argument).encode()
        # libpq's function does the same for UTF-8, but takes ten times as long.
        return b"E'%b'" % text.replace(b"\\", b"\\\\").replace(b"'", b"''")

    def execute(self, sql: str, arguments: Sequence[object] = ()) -> int:
        return self._run(sql, arguments).command_tuples or 0

    def execute_together(self, first: Statement, expected: int, rest: Sequence[Statement]) -> int:  # noqa: ARG002 - `is_written` tells
        others = "".join(f", n{place} AS ({one.sql})" for place, one in enumerate(rest))
        return self.execute(
            f"WITH written AS ({first.sql} RETURNING namespace, state_key){others}"
            " SELECT FROM written",
            [argument for one in (first, *rest) for argument in one.arguments],
        )

    @contextlib.contextmanager
    def without_sorts(self) -> Iterator[None]:
        """With the statistics of an empty table, the planner could sort all of a queue's rows.

        Other statements do not get this setting. They could read a whole index to avoid a sort.
        """
        settings = self._settings
        self._settings += b" SET LOCAL enable_sort = off;"
        try:
            yield
        finally:
            self._settings = settings

    def is_among(self, column: str, texts: Sequence[str]) -> Statement:
        """One prepared statement serves any number of them."""
        return Statement(f"{column} = ANY(?::text[])", [list(texts)])

    def select(self, columns: str, rest: str, arguments: Sequence[object] = ()) -> list[Any]:
        return self.execute_returning(f"SELECT {columns} {rest}", arguments)

    def execute_returning(self, sql: str, arguments: Sequence[object] = ()) -> list[Any]:
        result = self._run(sql, arguments)
        fields = range(result.nfields)
        return [[result.get_value(row, one) for one in fields] for row in range(result.ntuples)]

    def rows(self, columns: Columns, rows: Sequence[Sequence[object]]) -> Statement:
        """The text does not depend on the number of rows, so one prepared statement serves all."""
        sources, arguments = [], list[object]()
        by_column = zip(*rows, strict=True) if rows else [()] * len(columns)
        for kind, values in zip(columns.values(), by_column, strict=True):
            if kind is int:
                sources.append("unnest(?::bigint[])")
                arguments.append(b"{%b}" % msgspec.json.encode(values)[1:-1])
            elif kind is str:
                sources.append("json_array_elements_text(?::json)")
                arguments.append(msgspec.json.encode(values))
            else:  # inside JSON, a large text would be escaped and parsed twice
                sources.append("unnest(?::text[])")
                arguments.append(list(values))
        return Statement(f"ROWS FROM ({', '.join(sources)}) AS w({', '.join(columns)})", arguments)

    def count_stalled(self) -> int:
        result = self._run(
            # Another role may not see the statements of the user.
            "SET LOCAL ROLE NONE;"  # noqa: S608 - no outside text
            " SELECT COUNT(*) FROM pg_stat_activity WHERE state = 'active'"
            f" AND query_start < now() - interval '{_STALLED_S} s'"
            f" AND query LIKE '{_process_comment()}%'",
            (),
        )
        return int(result.get_value(0, 0))

    def close(self) -> None:
        self._connection.close()
        self._socket.close()

    def abort(self) -> None:
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)


@functools.cache
def _tls_only(pymysql: Any) -> Any:
    """Return a connection class that stops at the server's greeting, unless that offers TLS.

    PyMySQL before 1.2 would log in without it.
    """

    class TlsOnly(pymysql.connections.Connection):  # type: ignore[misc]
        @property
        def server_capabilities(self) -> int:
            return self._offered

        @server_capabilities.setter
        def server_capabilities(self, offered: int) -> None:
            if not offered & pymysql.constants.CLIENT.SSL:
                raise ConnectionError("the URL asks for TLS, but the server does not offer it")
            self._offered = offered

    return TlsOnly


class _Mysql(Connection):
    now = "@@timestamp"
    integer = "SIGNED"
    # From MariaDB 12 on, `read_only` is a word such as ON or NO_LOCK, which counts as 0 in a test.
    is_read_only = "(CAST(@@read_only AS CHAR) NOT IN ('0', 'OFF') OR @@innodb_read_only)"

    def __init__(self, options: dict[str, Any], timeout_s: float) -> None:
        self._pymysql: Final = importlib.import_module("pymysql")
        tls = mysql_tls(options)
        plain = {name: options[name] for name in options if not name.startswith("ssl_")}
        log_in = self._pymysql.connect if tls is None else _tls_only(self._pymysql)
        try:
            self._connection: Final = log_in(
                **plain,
                ssl=tls,
                ssl_disabled=options.get("ssl_disabled"),
                charset="utf8mb4",
                autocommit=True,
                connect_timeout=CONNECT_S,
                read_timeout=timeout_s,
                write_timeout=timeout_s,
            )
        except self._pymysql.OperationalError as error:
            if isinstance(error.__context__, ssl.SSLCertVerificationError):
                error.args = (*error.args[:-1], f"{error.args[-1]}; {_MYSQL_CA_ADVICE}")
            raise
        self._packet_max = 1 << 20
        self._comment: Final = _process_comment()
        with contextlib.ExitStack() as on_error:
            on_error.callback(self.close)
            self._set_up()
            on_error.pop_all()

    def _set_up(self) -> None:
        self._run("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")  # no gap locks
        self._run(
            "SET SESSION sql_mode = 'STRICT_ALL_TABLES',"
            f" innodb_lock_wait_timeout = {LOCK_WAIT_S}, lock_wait_timeout = {LOCK_WAIT_S}"
        )
        ((version, self._packet_max, flush),) = self.select(
            "VERSION(), @@max_allowed_packet, @@innodb_flush_log_at_trx_commit", ""
        )
        if flush not in _MYSQL_FLUSHES_AT_COMMIT:
            self.unsafe_settings += (f"innodb_flush_log_at_trx_commit={flush}",)
        self.can_execute_together = "MariaDB" in version  # MySQL has no compound statements
        # Before MariaDB 10.6 and MySQL 8, a row that is locked outside cannot be skipped.
        if "MariaDB" in version or version.startswith("5."):
            self.lock_shared = "LOCK IN SHARE MODE /*M!100600 SKIP LOCKED */"
        else:
            self.lock_shared = "FOR SHARE SKIP LOCKED"

    def _run(self, sql: str, arguments: Sequence[object] = ()) -> Any:
        cursor = self._connection.cursor()
        statement = cursor.mogrify(self._comment + sql.replace("?", "%s"), arguments).encode()
        if len(statement) + _MYSQL_PACKET_OVERHEAD > self._packet_max:
            raise TooLargeError(f"the server's max_allowed_packet is {self._packet_max} bytes")
        try:
            cursor.execute(statement)
        except self._pymysql.Error as error:
            code = error.args[0] if error.args else None
            if code in _MYSQL_LOCK_ERRORS:
                raise LockedError(error) from error
            if code in _MYSQL_DENIALS:
                raise DeniedError(error) from error
            if code == _MYSQL_INCORRECT_STRING:
                raise CharacterError(error) from error
            if code in _MYSQL_REFUSALS:
                raise RefusedError(error) from error
            raise
        return cursor

    def execute(self, sql: str, arguments: Sequence[object] = ()) -> int:
        return int(self._run(sql, arguments).rowcount)

    def select(self, columns: str, rest: str, arguments: Sequence[object] = ()) -> list[Any]:
        return list(self._run(f"SELECT {columns} {rest}", arguments).fetchall())

    def execute_together(self, first: Statement, expected: int, rest: Sequence[Statement]) -> int:
        ((count,),) = self.execute_returning(
            "BEGIN NOT ATOMIC DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END;"
            f" START TRANSACTION; {first.sql}; IF ROW_COUNT() = {expected} THEN"
            f" {''.join(f'{one.sql}; ' for one in rest)}COMMIT; SELECT {expected};"
            " ELSE ROLLBACK; SELECT 0; END IF; END",
            [argument for one in (first, *rest) for argument in one.arguments],
        )
        return int(count)

    def execute_returning(self, sql: str, arguments: Sequence[object] = ()) -> list[Any]:
        with self._run(sql, arguments) as cursor:  # its end reads a compound statement's status
            return list(cursor.fetchall())

    def rows(self, columns: Columns, rows: Sequence[Sequence[object]]) -> Statement:
        first = ", ".join(f"? AS {name}" for name in columns)
        others = f" UNION ALL SELECT {', '.join('?' * len(columns))}" * (len(rows) - 1)
        return Statement(f"(SELECT {first}{others}) AS w", _flatten(rows))

    def count_stalled(self) -> int:
        ((count,),) = self.select(
            "COUNT(*)",
            "FROM information_schema.PROCESSLIST WHERE TIME >= ? AND INFO LIKE ?",
            [_STALLED_S, f"{self._comment}%"],
        )
        return int(count)

    def close(self) -> None:
        self._connection.close()
