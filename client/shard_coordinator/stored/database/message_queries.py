"""The statements that deliver one store's messages, as blocking functions on one connection."""

import hashlib
import itertools
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final

from shard_coordinator.ownership.messages import (
    CLAIMS_MAX,
    INBOX_MAX,
    SCAN_MAX,
    Failure,
    Message,
    Scanned,
    Setback,
)
from shard_coordinator.stored.database.databases import Columns, Connection, require_primary
from shard_coordinator.stored.database.note_tables import (
    bytes_of,
    index_hint,
    now_ms,
    queue_of,
    text_of,
)
from shard_coordinator.stored.database.statements import Statement, joined, statement

_CLAIM_MIN_MS: Final = 5000
_CLAIM_MAX_MS: Final = 300_000
_SMALL_BODY_CHARS: Final = 4096  # a larger body is read when its handler is about to run
_KEYS_PER_UNION: Final = 32
_ERROR_CHARS_MAX: Final = 300
_LAST_ID: Final = "g"  # in any collation, it follows all hexadecimal IDs
_RECEIVER: Final[Columns] = {"ns": str, "owner": str, "place": int}
_INBOX_COLUMNS: Final = (
    "next_ms, id, method, from_table, from_namespace, from_key, name, is_ordered, status, attempts,"
    " failing_ms, body"
)


class MessageQueries:
    """See `Mailbox` for the meaning of those that it has too."""

    def __init__(self, connection: Connection, kind: str, table: str) -> None:
        self._connection: Final = connection
        self._kind: Final = kind
        self._table: Final = table

    # Reading

    def inboxes(self, receivers: Sequence[tuple[str, str]]) -> list[list[Message]]:
        """Return the next due messages of each key, which is given with its namespace."""
        inboxes: list[list[tuple[int, Message]]] = [[] for _ in receivers]
        columns = f"{self._connection.is_read_only}, place, {_INBOX_COLUMNS}"
        for query in self._inbox_queries(receivers):
            for is_read_only, place, next_ms, *rest in self._connection.query(columns, query):
                require_primary(is_read_only)
                inboxes[int(place)].append((int(next_ms), _message(*rest)))
        return [[message for _, message in sorted(inbox)[:INBOX_MAX]] for inbox in inboxes]

    def _inbox_queries(self, receivers: Sequence[tuple[str, str]]) -> list[Statement]:
        places = [(*receiver, place) for place, receiver in enumerate(receivers)]
        if self._kind == "postgresql":
            w = self._connection.rows(_RECEIVER, places)
            due = self._due(Statement("w.ns"), Statement("w.owner"), Statement("w.place"))
            return [statement(t"SELECT d.* FROM {w}, LATERAL ({due}) d")]
        batches = itertools.batched(places, _KEYS_PER_UNION, strict=False)
        return [joined(" UNION ALL ", itertools.starmap(self._due, batch)) for batch in batches]

    def _due(self, namespace: object, key: object, place: object) -> Statement:
        """Select a key's new messages and its retries, each by its index and oldest first.

        A message without a delay waits for each earlier one of its sender that is being retried.
        """
        now, hint = now_ms(self._connection), index_hint(self._kind, "shard_message_receiver")
        has_predecessor = statement(
            t"SELECT 1 FROM shard_message f {hint} WHERE f.state_table = m.state_table"
            t" AND f.namespace = m.namespace AND f.state_key = m.state_key AND f.status = 'retry'"
            t" AND f.is_ordered = 1 AND (f.due_ms, f.id) < (m.due_ms, m.id)"
            # As a plain condition, this could make the planner read all of the sender's messages.
            t" AND CASE WHEN f.from_table = m.from_table AND f.from_namespace = m.from_namespace"
            t" AND f.from_key = m.from_key THEN 1 ELSE 0 END = 1"
        )
        due = (
            statement(
                t"SELECT * FROM (SELECT {place} AS place, next_ms, id, method, from_table,"
                t" from_namespace, from_key, name, is_ordered, status, attempts,"
                t" COALESCE({now} - failed_ms, 0) AS failing_ms,"
                t" CASE WHEN LENGTH(body) <= {_SMALL_BODY_CHARS} THEN body END AS body"
                t" FROM shard_message m {hint} WHERE state_table = {self._table}"
                t" AND namespace = {namespace} AND state_key = {key} AND status = {status}"
                t" AND next_ms <= {now} AND (is_ordered = 0 OR NOT EXISTS ({has_predecessor}))"
                t" ORDER BY next_ms, id LIMIT {INBOX_MAX}) s"
            )
            for status in (Statement("'new'"), Statement("'retry'"))
        )
        return joined(" UNION ALL ", due)

    def body(self, message_id: str) -> bytes | None:
        """Return a large body, unless its message has been removed."""
        rows = self._connection.select("body", "FROM shard_message WHERE id = ?", [message_id])
        return bytes_of(rows[0][0]) if rows else None

    def scan(self, namespace: str, cursor: tuple[int, str] | None) -> Scanned:
        """Without a cursor, it finds nothing, and returns one for the present time.

        A later timer waits until the scan has passed a backlog, so the database groups the messages
        by their shard. One further row has the next cursor: the present, or a full step's end.
        """
        now = now_ms(self._connection)
        query = statement(t"SELECT {now} AS next_ms, {_LAST_ID} AS id, '' AS shard")
        if cursor is not None:
            after_ms, after_id = cursor
            due = statement(
                t"FROM shard_message {index_hint(self._kind, 'shard_message_next')}"
                t" WHERE queue = {queue_of(self._table, namespace)}"
                t" AND next_ms >= {after_ms} AND (next_ms > {after_ms} OR id > {after_id})"
                t" AND next_ms <= {now} ORDER BY next_ms, id"
            )
            query = statement(
                t"{query} UNION ALL SELECT next_ms, id, ''"
                t" FROM (SELECT next_ms, id {due} LIMIT 1 OFFSET {SCAN_MAX - 1}) e"
                t" UNION ALL SELECT MAX(next_ms), '', shard"
                t" FROM (SELECT next_ms, shard {due} LIMIT {SCAN_MAX}) m GROUP BY shard"
            )
        with self._connection.without_sorts():
            rows = self._connection.query("next_ms, id, shard", query)
        ends = [(int(at_ms), text_of(last_id)) for at_ms, last_id, _ in rows if last_id]
        found = sorted((int(at_ms), text_of(shard)) for at_ms, _, shard in rows if shard)
        return Scanned([key for _, key in found], min(ends), has_more=len(ends) > 1)

    def next_due_ms(self, namespace: str) -> int | None:
        """It leaves out the messages that wait for a deploy, because those are retried for ever."""
        rows = self._connection.query(
            "next_ms",
            statement(
                t"SELECT next_ms FROM shard_message"
                t" WHERE queue = {queue_of(self._table, namespace)}"
                t" AND next_ms > {now_ms(self._connection)}"
                t" AND (status = 'new' OR failed_ms IS NOT NULL) ORDER BY next_ms LIMIT 1"
            ),
        )
        return int(rows[0][0]) if rows else None

    # Claims

    def claim(self, namespace: str) -> list[str]:
        """A claim lasts longer as its message gets older, so a backlog is not read all the time."""
        connection, now = self._connection, now_ms(self._connection)
        due = statement(
            t"SELECT id, shard FROM shard_message {index_hint(self._kind, 'shard_message_claim')}"
            t" WHERE queue = {queue_of(self._table, namespace)} AND claim_ms <= {now}"
            t" ORDER BY claim_ms LIMIT {CLAIMS_MAX}"
        )
        update = statement(
            t"UPDATE shard_message SET claim_ms = {now} + {_CLAIM_MIN_MS}"
            t" + CASE WHEN {now} - next_ms < {4 * _CLAIM_MAX_MS} THEN ({now} - next_ms) / 4"
            t" ELSE {_CLAIM_MAX_MS} END WHERE status <> 'dead'"
        )
        if self._kind == "postgresql":
            with connection.without_sorts():
                return self._claim_alone(queue_of(self._table, namespace), due, update)
        if not (rows := connection.query("id, shard", due)):
            return []
        if self._kind == "mysql":
            return self._claim_in_procedure(due, update)
        # `RETURNING` would keep SQLite's only write lock while each row waits for the GIL.
        w = connection.rows({"id": str}, [(message_id,) for message_id, _ in rows])
        claim = statement(t"{update} AND +claim_ms <= {now} AND id IN (SELECT w.id FROM {w})")
        return [shard for _, shard in rows] if connection.execute(*claim) else []

    def _claim_alone(self, queue: str, due: Statement, update: Statement) -> list[str]:
        """On PostgreSQL, a claim gets nothing while another one runs.

        `SKIP LOCKED` alone is not enough. It waits for the new version of a row that a third claim
        has just changed, so concurrent claims would wait for each other until their timeout.
        """
        digest = hashlib.sha256(f"shard_message/{queue}".encode()).digest()
        lock = int.from_bytes(digest[:8], signed=True)
        rows = self._connection.execute_returning(
            *statement(
                t"{update} AND (SELECT pg_try_advisory_xact_lock(CAST({lock} AS BIGINT)))"
                t" AND id = ANY(ARRAY(SELECT id FROM ({due} FOR UPDATE SKIP LOCKED) m))"
                t" RETURNING shard"
            )
        )
        return [text_of(shard) for (shard,) in rows]

    def _claim_in_procedure(self, due: Statement, update: Statement) -> list[str]:
        """MariaDB has no `UPDATE ... RETURNING`. No key has a line break."""
        ((shards,),) = self._connection.execute_returning(
            *statement(
                t"BEGIN NOT ATOMIC DECLARE shards LONGTEXT CHARACTER SET utf8mb4 DEFAULT '';"
                t" DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END;"
                t" START TRANSACTION; FOR m IN ({due} FOR UPDATE /*M!100600 SKIP LOCKED */) DO"
                t" {update} AND id = m.id; SET shards = CONCAT(shards, m.shard, {'\n'}); END FOR;"
                t" COMMIT; SELECT shards; END"
            )
        )
        return text_of(shards).split("\n")[:-1]

    # Failures

    def record(self, failures: Sequence[Failure]) -> None:
        """Those with the same outcome share a statement."""
        groups = defaultdict[tuple[Setback, float, str], list[str]](list)
        for message_id, setback, retry_in_s, error in failures:
            groups[setback, retry_in_s, error].append(message_id)
        now = now_ms(self._connection)
        for (setback, retry_in_s, error), ids in groups.items():
            if setback is Setback.DEAD:
                changes = Statement("status = 'dead', next_ms = NULL, claim_ms = NULL")
            else:
                later = statement(t"{now} + {round(1000 * retry_in_s)}")
                changes = statement(t"status = 'retry', next_ms = {later}, claim_ms = {later}")
            if setback is not Setback.WAITS:
                changes = statement(t"{changes}, failed_ms = COALESCE(failed_ms, {now})")
            self._update(ids, statement(t"{changes}, attempts = attempts + 1"), error)

    def explain(self, namespace: str, keys: Sequence[str], error: str) -> None:
        """Each key's first message gets the error."""
        inboxes = self.inboxes([(namespace, key) for key in keys])
        if ids := [inbox[0].id for inbox in inboxes if inbox]:
            self._update(ids, Statement("attempts = attempts"), error)

    def _update(self, ids: Sequence[str], changes: Statement, error: str) -> None:
        storable = error[:_ERROR_CHARS_MAX].encode("unicode_escape").decode()  # in any encoding
        self._connection.execute(
            *statement(
                t"UPDATE shard_message {index_hint(self._kind, 'PRIMARY')}"
                t" SET {changes}, error = {storable} WHERE {self._connection.is_among('id', ids)}"
            )
        )


def _message(message_id: Any, method: Any, *columns: Any) -> Message:
    table, namespace, key, name, is_ordered, status, attempts, failing_ms, body = columns
    return Message(
        id=text_of(message_id),
        method=text_of(method),
        sender=(text_of(table), text_of(namespace), text_of(key)),
        name=text_of(name),
        is_ordered=bool(int(is_ordered)),
        is_retry=text_of(status) != "new",
        attempts=int(attempts),
        failing_s=int(failing_ms) / 1000,
        body=bytes_of(body),
    )
