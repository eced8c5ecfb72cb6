"""Refuses a table in which different keys would share a row, and a key that it cannot hold.

MySQL before 8.0.17 lacks the collation that the schema asks for, and a migration tool may choose
its own. So the column itself is tested: in a union, literals take on its type and collation.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from shard_coordinator.stored.database.databases import CharacterError, Connection
from shard_coordinator.stored.database.urls import Database

_SIMILAR: Final = ("ann", "Ann", "ann ")
# Only for MySQL, where some case-sensitive collations equate these. Other encodings may lack them.
_ACCENTED: Final = ("e", "\u00e9", "e\u0301")
_FULL_CHARACTER_SETS: Final = {"utf8mb4", "binary"}


class NarrowKeys:
    """MySQL's key columns whose character set lacks some characters, as utf8mb3 lacks emoji.

    A read of such a key fails its whole statement with an unrelated error, or finds no row.
    PostgreSQL names the cause by itself, and SQLite holds any text.
    """

    def __init__(self, connection: Connection, database: Database, table: str) -> None:
        self._connection: Final = connection
        self._character_sets: Final[dict[str, str]] = {}  # by column
        self._collations: Final[dict[str, str]] = {}
        if database.kind != "mysql":
            return
        for column, owner in (("state_key", table), ("shard", "shard_fence")):
            ((name, collation),) = connection.select(
                f"CHARSET(MAX({column})), COLLATION(MAX({column}))", f"FROM {owner} WHERE 1 = 0"
            )
            if name not in _FULL_CHARACTER_SETS:
                self._character_sets[column], self._collations[column] = name, collation

    def comparable(self, column: str, key: str) -> str:
        """Return an expression for a key that can be compared with the column, by its index."""
        if (name := self._character_sets.get(column)) is None:
            return key
        return f"CONVERT({key} USING {name}) COLLATE {self._collations[column]}"

    def require_room(self, **keys_by_column: Iterable[str]) -> None:
        """Raise CharacterError unless each column can hold its keys."""
        for column, name in self._character_sets.items():
            text = "".join(key for key in keys_by_column[column] if not key.isascii())
            if not self._can_hold(column, text):
                raise CharacterError(f"column {column} has the character set {name}")

    def held(self, column: str, keys: Iterable[str]) -> list[str]:
        """Return the keys that the column can hold."""
        return [key for key in keys if self._can_hold(column, key)]

    def _can_hold(self, column: str, text: str) -> bool:
        if text.isascii() or (name := self._character_sets.get(column)) is None:
            return True
        ((converted,),) = self._connection.select(f"CONVERT(? USING {name})", "", [text])
        return bool(converted == text)


def require_exact_keys(
    connection: Connection,
    database: Database,
    column_of_table: Mapping[str, str],
    narrow: NarrowKeys,
) -> None:
    """Raise ValueError unless each of these columns compares its texts exactly."""
    is_mysql = database.kind == "mysql"
    samples = [_SIMILAR, _ACCENTED] if is_mysql else [_SIMILAR]
    faulty = {
        table: column
        for table, column in column_of_table.items()
        for keys in samples
        if not _keeps_apart(connection, table, column, narrow.held(column, keys))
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
