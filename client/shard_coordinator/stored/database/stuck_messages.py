"""Counts, lists, retries and drops the messages that have not taken effect in time.

These are blocking functions on one connection. They create no table.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from shard_coordinator.stored.database.databases import Connection
from shard_coordinator.stored.database.note_tables import index_hint, now_ms, text_of
from shard_coordinator.stored.database.statements import Statement, joined, statement

OVERDUE_S: Final = 60
COUNT_MAX: Final = 100_000
_COLUMNS: Final = (
    "due_ms, attempts, id, state_table, namespace, state_key, method, from_table, from_namespace,"
    " from_key, name, error"
)


class StuckMessage(NamedTuple):
    """A message that is dead or overdue. Its request stays in the table."""

    due_ms: int
    attempts: int
    id: str
    table: str
    namespace: str
    key: str
    method: str
    from_table: str
    from_namespace: str
    from_key: str
    name: str
    error: str  # of its last attempt; empty if there was none


class Stuck(NamedTuple):
    """The messages of one kind."""

    total: int = 0  # at most `COUNT_MAX`
    oldest: StuckMessage | None = None


class StuckMessages:
    """Those from or to a store. Without a table or a method, it concerns all of them."""

    def __init__(
        self,
        connection: Connection,
        kind: str,
        table: str | None,
        namespace: str,
        method: str | None = None,
    ) -> None:
        self._connection: Final = connection
        self._kind: Final = kind
        sides = (
            statement(t"({_equals(table_column, table)} AND {_equals(column, namespace)})")
            for table_column, column in (
                ("state_table", "namespace"),
                ("from_table", "from_namespace"),
            )
        )
        # As a plain condition, it could make the planner read all of the store's messages.
        self._is_own: Final = statement(
            t"CASE WHEN ({joined(' OR ', sides)}) AND {_equals('method', method)}"
            t" THEN 1 ELSE 0 END = 1"
        )

    def count(self, *, is_dead: bool) -> Stuck:
        """Count the dead messages, or the others that were due over `OVERDUE_S` ago."""
        if not (oldest := self.oldest(1, is_dead=is_dead)):
            return Stuck()
        some = self._select("id", COUNT_MAX, is_dead=is_dead)
        ((total,),) = self._connection.query(
            "n", statement(t"SELECT COUNT(*) AS n FROM ({some}) m")
        )
        return Stuck(int(total), oldest[0])

    def oldest(self, limit: int, *, is_dead: bool) -> list[StuckMessage]:
        """Return the first of the messages that `count` counts."""
        rows = self._connection.query(_COLUMNS, self._select(_COLUMNS, limit, is_dead=is_dead))
        return sorted((_stuck(*row) for row in rows), key=lambda one: (one.due_ms, one.id))

    def _select(self, columns: str, limit: int, *, is_dead: bool) -> Statement:
        if is_dead:
            is_stuck = statement(t"due_ms <= {now_ms(self._connection)} AND status = 'dead'")
        else:
            is_stuck = self._is_overdue()
        return statement(
            t"SELECT {Statement(columns)} FROM shard_message"
            t" {index_hint(self._kind, 'shard_message_due')}"
            t" WHERE {is_stuck} AND {self._is_own} ORDER BY due_ms, id LIMIT {limit}"
        )

    def among(self, ids: Sequence[str], *, with_overdue: bool) -> list[str]:
        """Return those that are dead, and on request the overdue ones."""
        is_chosen = self._is_chosen(ids, with_overdue=with_overdue)
        query = statement(t"SELECT id FROM shard_message WHERE {is_chosen}")
        return [text_of(one) for (one,) in self._connection.query("id", query)]

    def retry(self, ids: Sequence[str]) -> int:
        """Make those that are dead due now, as if they were new. Return how many."""
        now = now_ms(self._connection)
        return self._connection.execute(
            *statement(
                t"UPDATE shard_message SET status = 'new', attempts = 0, failed_ms = NULL,"
                t" due_ms = {now}, next_ms = {now}, claim_ms = {now}"
                t" WHERE {self._is_chosen(ids, with_overdue=False)}"
            )
        )

    def drop(self, ids: Sequence[str], *, with_overdue: bool = False) -> int:
        """Remove those that `among` returns. Return how many."""
        is_chosen = self._is_chosen(ids, with_overdue=with_overdue)
        return self._connection.execute(*statement(t"DELETE FROM shard_message WHERE {is_chosen}"))

    def _is_chosen(self, ids: Sequence[str], *, with_overdue: bool) -> Statement:
        is_named, is_stuck = self._connection.is_among("id", ids), Statement("status = 'dead'")
        if with_overdue:
            is_stuck = statement(t"({is_stuck} OR ({self._is_overdue()}))")
        return statement(t"{is_named} AND {is_stuck} AND {self._is_own}")

    def _is_overdue(self) -> Statement:
        now = now_ms(self._connection)
        return statement(t"due_ms < {now} - {1000 * OVERDUE_S} AND status <> 'dead'")


def _equals(column: str, value: str | None) -> Statement:
    return Statement("1 = 1") if value is None else Statement(f"{column} = ?", [value])


def _stuck(due_ms: Any, attempts: Any, *texts: Any) -> StuckMessage:
    return StuckMessage(int(due_ms), int(attempts), *map(text_of, texts))
