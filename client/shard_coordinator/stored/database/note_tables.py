"""The two tables for notes. All stores of a database share them, and each row names its store.

They are created at their first use. An older release neither reads nor writes them. All times are
Unix times by the database's clock, so the workers' clocks do not matter.

A receipt's `id` is a digest of its call's ID. Its `body` is empty once its key has been deleted.

A message has these columns beside its receiver, its sender and its `body`:

    shard       the shard that runs the receiver, which today has the key's own name
    queue       `state_table/namespace`. With an index on those two columns, a planner that lacks
                statistics could choose it to find the messages of one key.
    status      `new`, `retry` after an attempt, or `dead`
    is_ordered  1 if it was sent without a delay
    due_ms      when it was first due. With `id`, it gives the order of one sender's messages.
    next_ms     when its receiver may run it; NULL if it is dead
    claim_ms    when an executor next tells its receiver of it; NULL if it is dead
    failed_ms   when its handler first failed

Each `body` is a JSON object with a version, which has room for further fields; see
`stored/once/bodies.py`. Each `metadata` is NULL, and is reserved for what must stay readable.
"""

from typing import Final

from shard_coordinator._support.database_time import simulated_unix_ms
from shard_coordinator.fencing.sql import MYSQL_TABLE_OPTIONS
from shard_coordinator.stored.database.databases import Connection
from shard_coordinator.stored.database.statements import Statement

_KEY: Final = (
    "state_table VARCHAR(130) NOT NULL, namespace VARCHAR(63) NOT NULL,"
    " state_key VARCHAR(256) NOT NULL"
)
# Each index is a constraint, so that one statement creates all of a table. A receipt's random
# `serial` only makes its index unique.
_COLUMNS: Final = {
    "shard_receipt": (
        f"{_KEY}, id VARCHAR(32) NOT NULL, method VARCHAR(64) NOT NULL, expires_ms BIGINT NOT NULL,"
        " serial BIGINT NOT NULL, metadata TEXT, body {text} NOT NULL,"
        " PRIMARY KEY (state_table, namespace, state_key, id, method),"
        " CONSTRAINT shard_receipt_expiry UNIQUE (expires_ms, serial)"
    ),
    "shard_message": (
        f"id VARCHAR(32) NOT NULL, {_KEY}, shard VARCHAR(256) NOT NULL,"
        " queue VARCHAR(194) NOT NULL, method VARCHAR(64) NOT NULL,"
        " from_table VARCHAR(130) NOT NULL, from_namespace VARCHAR(63) NOT NULL,"
        " from_key VARCHAR(256) NOT NULL, name VARCHAR(256) NOT NULL, status VARCHAR(16) NOT NULL,"
        " is_ordered SMALLINT NOT NULL, due_ms BIGINT NOT NULL, next_ms BIGINT, claim_ms BIGINT,"
        " failed_ms BIGINT, attempts BIGINT NOT NULL, error TEXT, metadata TEXT,"
        " body {text} NOT NULL, PRIMARY KEY (id),"
        " CONSTRAINT shard_message_receiver"
        " UNIQUE (state_table, namespace, state_key, status, next_ms, id),"
        " CONSTRAINT shard_message_sender UNIQUE (from_table, from_namespace, from_key, name, id),"
        " CONSTRAINT shard_message_next UNIQUE (queue, next_ms, id),"
        " CONSTRAINT shard_message_claim UNIQUE (queue, claim_ms, id),"
        " CONSTRAINT shard_message_due UNIQUE (due_ms, id)"
    ),
}


def note_schemas(kind: str) -> dict[str, str]:
    """Return the statement that creates each table."""
    text, options = ("LONGTEXT", MYSQL_TABLE_OPTIONS) if kind == "mysql" else ("TEXT", "")
    return {
        name: f"CREATE TABLE IF NOT EXISTS {name} ({columns.format(text=text)}) {options}".strip()
        for name, columns in _COLUMNS.items()
    }


def check_grants(connection: Connection) -> None:
    """Raise `DeniedError` unless the user may read and change both tables. It changes nothing."""
    for table in _COLUMNS:
        for sql in (
            f"INSERT INTO {table} SELECT * FROM {table}",  # noqa: S608 - a constant name
            f"UPDATE {table} SET body = ''",  # noqa: S608
            f"DELETE FROM {table}",  # noqa: S608
        ):
            connection.execute(f"{sql} WHERE 1 = 0")


def queue_of(table: str, namespace: str) -> str:
    """Return the `queue` of the messages to that store."""
    return f"{table}/{namespace}"


def now_ms(connection: Connection) -> Statement:
    """Return an expression for the time. As a subquery it runs once, and can bound an index."""
    if (simulated_ms := simulated_unix_ms()) is not None:
        return Statement(f"CAST(? AS {connection.integer})", [simulated_ms])
    return Statement(f"(SELECT CAST({connection.now} * 1000 AS {connection.integer}))")


def index_hint(kind: str, index: str) -> Statement:
    """Return what follows a table's name. A scan of a small table would wait for others' locks."""
    return Statement(f"FORCE INDEX ({index})" if kind == "mysql" else "")


def text_of(value: str | bytes | None) -> str:
    """Return a text column as any of the drivers has given it."""
    return value.decode() if isinstance(value, bytes) else value or ""


def bytes_of(value: str | bytes | None) -> bytes | None:
    """Like `text_of`, for a body."""
    return value.encode() if isinstance(value, str) else value
