"""Turns the notes of a batch into the statements that follow its write of the values."""

import math
import secrets
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from shard_coordinator.stored.database.databases import Columns, Connection
from shard_coordinator.stored.database.note_tables import index_hint, now_ms, queue_of
from shard_coordinator.stored.database.statements import Statement, statement
from shard_coordinator.stored.notes import Answered, Cancelled, Erased, Note, Sent, Taken

_ANNOUNCE_MS: Final = 2000  # for so long, claims leave a message to its sender's executor
_OWNER: Final[Columns] = {"ns": str, "owner": str}
_RECEIPT: Final[Columns] = _OWNER | {
    "id": str,
    "method": str,
    "keep_ms": int,
    "serial": int,
    "body": bytes,
}
_MESSAGE: Final[Columns] = (
    _OWNER
    | dict.fromkeys(("id", "to_table", "to_ns", "to_key", "method", "name", "queue"), str)
    | {"after_ms": int, "claim_ms": int, "body": bytes}
)

type Owned = tuple[str, str, Sequence[Note]]
"""A namespace, a key and its notes."""


@dataclass(slots=True)
class _Rows:
    """The net effect of the notes. All removals come before the insertions."""

    erased: list[tuple[str, str]] = field(default_factory=list)
    taken: list[tuple[str, str, str]] = field(default_factory=list)
    cancelled: list[tuple[str, str, str]] = field(default_factory=list)
    receipts: list[tuple[object, ...]] = field(default_factory=list)
    messages: list[tuple[object, ...]] = field(default_factory=list)

    def add(self, namespace: str, key: str, notes: Sequence[Note]) -> None:
        """Go through a key's notes backwards, because a later one can undo an earlier one."""
        cancelled, is_erased = set[str](), False
        for note in reversed(notes):
            match note:
                case Answered():
                    keep_ms, body = math.ceil(1000 * note.keep_s), b"" if is_erased else note.body
                    row = note.id, note.method, keep_ms, secrets.randbits(53), body
                    self.receipts.append((namespace, key, *row))
                case Sent():
                    is_timer = (note.namespace, note.key) == (namespace, key)
                    if not (note.name in cancelled or (is_erased and is_timer)):
                        self.messages.append((namespace, key, *_message_row(note)))
                case Taken():
                    self.taken.append((namespace, key, note.id))
                case Cancelled():
                    cancelled.add(note.name)
                case Erased():
                    is_erased = True
        self.cancelled += [(namespace, key, name) for name in cancelled]
        if is_erased:
            self.erased.append((namespace, key))


def _message_row(note: Sent) -> tuple[object, ...]:
    after_ms = math.ceil(1000 * note.after_s)
    claim_ms = _ANNOUNCE_MS if note.is_announced else after_ms
    receiver, queue = (note.table, note.namespace, note.key), queue_of(note.table, note.namespace)
    return note.id, *receiver, note.method, note.name, queue, after_ms, claim_ms, note.body


class NoteWrites:
    """The statements of one store on one connection; see `Connection.execute_together`."""

    def __init__(self, connection: Connection, kind: str, table: str) -> None:
        self._connection: Final = connection
        self._kind: Final = kind
        self._table: Final = table
        self._is_written: Final = Statement(connection.is_written)

    def statements(self, owned: Sequence[Owned]) -> Iterator[Statement]:
        """Yield them. A key that is erased must be the only one."""
        rows, table = _Rows(), self._table
        for one in owned:
            rows.add(*one)
        for namespace, key in rows.erased:
            yield from self._erase(namespace, key)
        if rows.taken:
            yield self._remove(rows.taken, "PRIMARY", Statement("m.id = w.id"))
        if rows.cancelled:
            is_named = statement(
                t"m.from_table = {table} AND m.from_namespace = w.ns AND m.from_key = w.owner"
                t" AND m.name = w.id"
            )
            yield self._remove(rows.cancelled, "shard_message_sender", is_named)
        now = now_ms(self._connection)
        if rows.receipts:
            yield statement(
                t"INSERT INTO shard_receipt"
                t" (state_table, namespace, state_key, id, method, expires_ms, serial, body)"
                t" SELECT {table}, w.ns, w.owner, w.id, w.method, {now} + w.keep_ms, w.serial,"
                t" w.body FROM {self._connection.rows(_RECEIPT, rows.receipts)}"
                t" WHERE {self._is_written}"
            )
        if rows.messages:
            yield statement(
                t"INSERT INTO shard_message (id, state_table, namespace, state_key, shard, queue,"
                t" method, from_table, from_namespace, from_key, name, status, is_ordered,"
                t" due_ms, next_ms, claim_ms, attempts, body)"
                t" SELECT w.id, w.to_table, w.to_ns, w.to_key, w.to_key, w.queue,"
                t" w.method, {table}, w.ns, w.owner, w.name, 'new',"
                t" CASE WHEN w.after_ms = 0 THEN 1 ELSE 0 END,"
                t" {now} + w.after_ms, {now} + w.after_ms, {now} + w.claim_ms, 0, w.body"
                t" FROM {self._connection.rows(_MESSAGE, rows.messages)} WHERE {self._is_written}"
            )

    def _erase(self, namespace: str, key: str) -> Iterator[Statement]:
        table, w = self._table, self._connection.rows(_OWNER, [(namespace, key)])
        is_written = statement(t"EXISTS (SELECT 1 FROM {w} WHERE {self._is_written})")
        yield statement(
            t"UPDATE shard_receipt {index_hint(self._kind, 'PRIMARY')} SET body = ''"
            t" WHERE state_table = {table} AND namespace = {namespace} AND state_key = {key}"
            t" AND body <> '' AND {is_written}"
        )
        is_timer = statement(
            t"m.from_table = {table} AND m.from_namespace = w.ns AND m.from_key = w.owner"
            t" AND m.namespace = w.ns AND m.state_key = w.owner"
        )
        yield self._remove([(namespace, key, "")], "shard_message_sender", is_timer)

    def _remove(
        self, rows: Sequence[tuple[str, str, str]], index: str, matches: Statement
    ) -> Statement:
        """Delete each message `m` that matches a row `w`, whatever the table's statistics say."""
        w = self._connection.rows(_OWNER | {"id": str}, rows)
        if self._kind == "mysql":
            hint = index_hint(self._kind, index)
            return statement(t"DELETE m FROM {w} STRAIGHT_JOIN shard_message m {hint} ON {matches}")
        if self._kind == "sqlite":
            ids = statement(t"SELECT m.id FROM {w} CROSS JOIN shard_message m WHERE {matches}")
            return statement(t"DELETE FROM shard_message WHERE id IN ({ids})")
        return statement(
            t"DELETE FROM shard_message WHERE id = ANY(ARRAY(SELECT m.id FROM {w},"
            t" LATERAL (SELECT m.id FROM shard_message m WHERE {matches} OFFSET 0) m"
            t" WHERE {self._is_written}))"
        )
