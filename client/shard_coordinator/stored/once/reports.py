"""Tells operators of the messages that are dead or overdue, at their sender and at their receiver.

The sender looks too, because nobody else knows of a receiver that has no executor with `once`, or
that uses another database or table.
"""

import asyncio
import contextlib
import logging
from collections.abc import Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec.structs import replace

from shard_coordinator._support.user_code.redaction import redacted
from shard_coordinator.ownership.participants import Participant
from shard_coordinator.stored.backends import start_task
from shard_coordinator.stored.database.databases import CONNECT_S
from shard_coordinator.stored.database.pool import Pool
from shard_coordinator.stored.database.stuck_messages import Stuck, StuckMessages
from shard_coordinator.stored.database.table import Table
from shard_coordinator.stored.database.urls import Database
from shard_coordinator.wire.messages import MessagesReport, StuckReport
from shard_coordinator.wire.protocol import Heartbeat, HeartbeatAnswer

_log: Final = logging.getLogger("shard_coordinator.stored")

_INTERVAL_S: Final = 30.0
_NO_ERROR: Final = "it is busy, or no executor with `once` uses that table of this database"


class _Counts(NamedTuple):
    """The stuck messages from and to one store in one namespace."""

    overdue: Stuck = Stuck()
    dead: Stuck = Stuck()


def _report(stores: Sequence[Stuck]) -> StuckReport:
    if not (first := [one.oldest for one in stores if one.oldest is not None]):
        return StuckReport()
    oldest = min(first, key=attrgetter("due_ms"))
    text = (
        f"{oldest.method!r} for {oldest.namespace}/{oldest.key:.64} in {oldest.table}:"
        f" {oldest.error or _NO_ERROR}"
    )
    return StuckReport(sum(one.total for one in stores), redacted(text))


class MessageReports(Participant):
    """The stores in which one executor sends or receives."""

    def __init__(self) -> None:
        self._counts: Final[dict[object, _Counts]] = {}  # by database and table
        self._is_accepted = False
        self._tasks: Final[dict[object, asyncio.Task[None]]] = {}
        self._seen: Final[set[tuple[int, str]]] = set()
        self._is_closed = False

    def watch(self, database: Database, table: str, namespace: str) -> None:
        """Look at this store for the rest of the executor's life."""
        if (id(database), table) in self._seen or self._is_closed:  # `identity` is slow
            return
        if (store := (database.identity, table)) not in self._tasks:
            self._seen.add((id(database), table))  # the task keeps it alive
            self._tasks[store] = start_task(lambda: self._run(store, database, table, namespace))

    async def _run(self, store: object, database: Database, name: str, namespace: str) -> None:
        def count(table: Table, _deadline: float) -> _Counts:
            messages = StuckMessages(table.for_notes, database.kind, name, namespace)
            return _Counts(messages.count(is_dead=False), messages.count(is_dead=True))

        while True:
            await asyncio.sleep(_INTERVAL_S)
            counts = _Counts()  # old counts would outlast a repair that other executors see
            with (
                contextlib.suppress(Exception),  # the store reports its own failures
                contextlib.closing(Pool(database, name, CONNECT_S, warns=False)) as pool,
            ):
                counts = await pool.run(count, _INTERVAL_S)
            if counts.overdue.total and not self._counts.get(store, _Counts()).overdue.total:
                report = _report([counts.overdue])
                _log.warning("messages_overdue count=%d oldest=%r", report.count, report.oldest)
            if counts == _Counts():
                self._counts.pop(store, None)
            else:
                self._counts[store] = counts

    def follow(self, _heartbeat: Heartbeat, response: HeartbeatAnswer) -> None:
        """An older leader would reject the counts. They are then only in the log."""
        self._is_accepted = response.accepts_diagnostics

    def add_to(self, heartbeat: Heartbeat) -> Heartbeat:
        """Add the counts of all stores, if any has stuck messages."""
        if not (self._is_accepted and (stores := list(self._counts.values()))):
            return heartbeat
        overdue, dead = map(_report, zip(*stores, strict=True))
        return replace(heartbeat, messages=MessagesReport(overdue, dead))

    def close(self) -> None:
        """Stop looking."""
        self._is_closed = True
        for task in self._tasks.values():
            task.cancel()
