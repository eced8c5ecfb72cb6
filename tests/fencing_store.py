"""A fencing store on SQLite, shared by any number of test executor processes.

The store refuses a write whose epoch is lower than one that it has already accepted for that shard.
It records accepted and refused writes in commit order, so that tests can check who wrote when.
"""

import contextlib
import itertools
import sqlite3
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from shard_coordinator.errors import FencedOut
from shard_coordinator.fencing import Owned, SqlFence

_LOCK_TIMEOUT_S = 10.0  # lock wait for other writers; the disk may be slow
_SCHEMA = """
CREATE TABLE IF NOT EXISTS writes (
    number INTEGER PRIMARY KEY AUTOINCREMENT,
    namespace TEXT NOT NULL, shard TEXT NOT NULL, epoch INTEGER NOT NULL,
    writer TEXT NOT NULL, value TEXT NOT NULL, highest INTEGER
)"""


@dataclass(frozen=True, slots=True)
class Write:
    """A write attempt. `highest` is the epoch that fenced it out, or None if it was accepted."""

    number: int
    namespace: str
    shard: str
    epoch: int
    writer: str
    value: str
    highest: int | None

    @property
    def is_refused(self) -> bool:
        return self.highest is not None


class FencingStore:
    """Opened once per process or thread; the file is shared."""

    def __init__(self, path: Path) -> None:
        self._fence = SqlFence(sqlite3.paramstyle)
        self._database = sqlite3.connect(path, timeout=_LOCK_TIMEOUT_S, isolation_level=None)
        self._database.execute("PRAGMA journal_mode = WAL")
        self._database.execute("PRAGMA synchronous = OFF")  # tests kill processes, not machines
        self._database.execute(self._fence.schema)
        self._database.execute(_SCHEMA)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._database.close()

    def write(self, owned: Owned, writer: str, value: str = "") -> None:
        """Write, or record the rejected attempt and raise `FencedOut`."""
        row = (owned.namespace, owned.key, owned.epoch, writer, value)
        try:
            with self._transaction() as cursor:
                self._fence.admit(cursor, owned)
                self._record_attempt(cursor, row, None)
        except FencedOut as refused:
            with self._transaction() as cursor:
                self._record_attempt(cursor, row, refused.highest)
            raise

    def writes(self) -> list[Write]:
        """Every attempt, in order."""
        rows = self._database.execute("SELECT * FROM writes ORDER BY number")
        return [Write(*row) for row in rows]

    def accepted_writes(self) -> list[Write]:
        """Return the accepted writes."""
        return [write for write in self.writes() if not write.is_refused]

    def refused_writes(self) -> list[Write]:
        """Return the writes rejected for a stale epoch."""
        return [write for write in self.writes() if write.is_refused]

    def violations(self) -> list[str]:
        """List the violations: a decreasing epoch, or two writers at one epoch."""
        violations: list[str] = []
        by_shard = sorted(
            self.accepted_writes(), key=lambda write: (write.namespace, write.shard, write.number)
        )
        for before, after in itertools.pairwise(by_shard):
            if (before.namespace, before.shard) != (after.namespace, after.shard):
                continue
            if after.epoch < before.epoch:
                violations.append(f"epoch falls: {before} {after}")
            elif after.epoch == before.epoch and after.writer != before.writer:
                violations.append(f"two writers: {before} {after}")
        return violations

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[sqlite3.Cursor]:
        cursor = self._database.cursor()
        cursor.execute("BEGIN IMMEDIATE")
        try:
            yield cursor
        except BaseException:
            cursor.execute("ROLLBACK")
            raise
        cursor.execute("COMMIT")

    @staticmethod
    def _record_attempt(
        cursor: sqlite3.Cursor, row: tuple[str, str, int, str, str], highest: int | None
    ) -> None:
        cursor.execute(
            "INSERT INTO writes (namespace, shard, epoch, writer, value, highest)"
            " VALUES (?, ?, ?, ?, ?, ?)",
            (*row, highest),
        )
