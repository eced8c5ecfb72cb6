"""Refuses a table in which different keys would share a row.

MySQL before 8.0.17 lacks the collation that the schema asks for, and a migration tool may choose
its own. So the column itself is tested: in a union, literals take on its type and collation.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from shard_coordinator.stored.database.databases import Connection
from shard_coordinator.stored.database.urls import Database

_SIMILAR: Final = ("ann", "Ann", "ann ")
# Only for MySQL, where some case-sensitive collations equate these. Other encodings may lack them.
_ACCENTED: Final = ("e", "\u00e9", "e\u0301")


def require_exact_keys(
    connection: Connection, database: Database, column_of_table: Mapping[str, str]
) -> None:
    """Raise ValueError unless each of these columns compares its texts exactly."""
    is_mysql = database.kind == "mysql"
    samples = [_SIMILAR, _ACCENTED] if is_mysql else [_SIMILAR]
    faulty = {
        table: column
        for table, column in column_of_table.items()
        if not all(_keeps_apart(connection, table, column, keys) for keys in samples)
    }
    if not faulty:
        return
    advice = "give it a type and a collation that compare exactly, as in `store.schema`"
    if is_mysql:
        advice = "MySQL before 8.0.17 creates such columns. On any version, run: " + " ".join(
            f"ALTER TABLE {table} MODIFY {column} VARBINARY(256) NOT NULL;"
            for table, column in faulty.items()
        )
    columns = " and ".join(f"{table}.{column}" for table, column in faulty.items())
    raise ValueError(
        f"keys that differ only in case, accents or final spaces would share a row, because of"
        f" {columns}; {advice}"
    )


def _keeps_apart(connection: Connection, table: str, column: str, keys: Sequence[str]) -> bool:
    union = f"SELECT {column} FROM {table} WHERE 1 = 0"  # noqa: S608 - a validated name
    union += "".join(f" UNION SELECT '{key}'" for key in keys)
    ((count,),) = connection.select("n", f"FROM (SELECT COUNT(*) AS n FROM ({union}) u) c")  # noqa: S608 - likewise
    return int(count) == len(keys)
