"""Tells operators of the messages that are dead or overdue, at their sender and at their receiver.

The sender looks too, because nobody else knows of a receiver that has no executor with `once`, or
that uses another database or table.
"""

import asyncio
import contextlib
import logging
from typing import Final, NamedTuple

from shard_coordinator.ownership.participants import Participant
from shard_coordinator.stored.backends import start_task
from shard_coordinator.stored.database.databases import CONNECT_S
from shard_coordinator.stored.database.pool import Pool
from shard_coordinator.stored.database.stuck_messages import Stuck, StuckMessages
from shard_coordinator.stored.database.table import Table
from shard_coordinator.stored.database.urls import Database

_log: Final = logging.getLogger("shard_coordinator.stored")

_INTERVAL_S: Final = 30.0
_NO_ERROR: Final = "it is busy, or no executor with `once` uses that table of this database"


class StuckCounts(NamedTuple):
    """The stuck messages from and to one store in one namespace."""

    overdue: Stuck = Stuck()
    dead: Stuck = Stuck()

    def describe(self) -> str:
        """Name the oldest message of each kind. Empty if there is none."""
        return "; ".join(
            f"{total} message(s) in shard_message are {kind}, such as {oldest.method!r} for"
            f" {oldest.namespace}/{oldest.key} in {oldest.table}: {oldest.error or _NO_ERROR}"
            for kind, (total, oldest) in zip(self._fields, self, strict=True)
            if oldest is not None
        )


class MessageReports(Participant):
    """The stores in which one executor sends or receives."""

    def __init__(self) -> None:
        self.counts: Final[dict[object, StuckCounts]] = {}
        """By database and table, as last read."""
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
        def count(table: Table, _deadline: float) -> StuckCounts:
            messages = StuckMessages(table.for_notes, database.kind, name, namespace)
            return StuckCounts(messages.count(is_dead=False), messages.count(is_dead=True))

        while True:
            await asyncio.sleep(_INTERVAL_S)
            with (
                contextlib.suppress(Exception),  # the store reports its own failures
                contextlib.closing(Pool(database, name, CONNECT_S)) as pool,
            ):
                counts = await pool.run(count, _INTERVAL_S)
                if counts.overdue.total and not self.counts.get(store, StuckCounts()).overdue.total:
                    _log.warning("messages_overdue hint=%r", counts.describe())
                self.counts[store] = counts

    def warning(self) -> str:
        """Describe the stuck messages of some store."""
        return next(filter(None, map(StuckCounts.describe, self.counts.values())), "")

    def close(self) -> None:
        """Stop looking."""
        self._is_closed = True
        for task in self._tasks.values():
            task.cancel()
