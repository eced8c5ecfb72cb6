"""Finds and removes the receipts of calls, as blocking functions on one connection."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from shard_coordinator.stored.database.databases import Columns, Connection, require_primary
from shard_coordinator.stored.database.note_tables import bytes_of, now_ms
from shard_coordinator.stored.database.statements import statement

_SWEEP_MAX: Final = 1000
_LOOKUP: Final[Columns] = {"ns": str, "owner": str, "id": str, "method": str, "place": int}


class Lookup(NamedTuple):
    """A receipt to read."""

    namespace: str
    key: str
    id: str
    method: str


def find_receipts(
    connection: Connection, table: str, lookups: Sequence[Lookup]
) -> list[bytes | None]:
    """Return the body of each receipt that exists. One that has expired counts until it is gone."""
    w = connection.rows(_LOOKUP, [(*one, place) for place, one in enumerate(lookups)])
    rows = connection.select(
        f"{connection.is_read_only}, w.place, (SELECT r.body FROM shard_receipt r"  # noqa: S608 - no outside text
        " WHERE r.state_table = ? AND r.namespace = w.ns AND r.state_key = w.owner"
        " AND r.id = w.id AND r.method = w.method)",
        f"FROM {w.sql}",
        [table, *w.arguments],
    )
    require_primary(rows[0][0])
    bodies: list[bytes | None] = [None] * len(lookups)
    for _, place, body in rows:
        if body is not None:
            bodies[int(place)] = bytes_of(body)
    return bodies


def sweep_receipts(connection: Connection) -> bool:
    """Remove the oldest expired receipts of all stores. Return whether more may be."""
    oldest = statement(
        t"SELECT expires_ms FROM shard_receipt WHERE expires_ms < {now_ms(connection)}"
        t" ORDER BY expires_ms LIMIT {_SWEEP_MAX}"
    )
    ((count, last_ms),) = connection.query(
        "n, last_ms",
        statement(t"SELECT COUNT(*) AS n, MAX(expires_ms) AS last_ms FROM ({oldest}) r"),
    )
    if last_ms is not None:
        connection.execute("DELETE FROM shard_receipt WHERE expires_ms <= ?", [int(last_ms)])
    return int(count) == _SWEEP_MAX
