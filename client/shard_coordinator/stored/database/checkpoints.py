"""Copies SQLite's write-ahead log into its file, while no connection can write.

Before 3.51.3, SQLite can corrupt a file if one connection commits while another begins a checkpoint
(https://sqlite.org/wal.html#walresetbug). Its automatic checkpoints run after a commit has released
the write lock, so they are turned off. `PRAGMA wal_checkpoint(FULL)` takes that lock, but goes on
without it if it is busy. So a second connection holds the lock during each checkpoint. Unlike a
lock file, that also keeps out the writers that are not a `SqlStore`.
"""

import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

# About half of the size at which other programs' connections would begin an automatic checkpoint.
LOG_BYTES_MAX: Final = 2 << 20


class Checkpoints:
    """Replaces the automatic checkpoints of one connection."""

    def __init__(
        self, sqlite3: Any, connection: Any, connect: Callable[[], Any], file: Path
    ) -> None:
        self._error: Final = sqlite3.Error
        self._connection: Final = connection
        connection.execute("PRAGMA wal_autocheckpoint = 0")
        # The file then shrinks when the log starts again, so its size tells when the log is long.
        connection.execute(f"PRAGMA journal_size_limit = {LOG_BYTES_MAX}").fetchall()
        self._log: Final = Path(f"{file}-wal")
        self._locker: Final = connect()

    def run_if_due(self) -> None:
        """Call this before a write. It raises if it cannot get the write lock, as that would."""
        try:
            if self._log.stat().st_size <= LOG_BYTES_MAX:
                return
        except FileNotFoundError:
            return
        self._locker.execute("BEGIN IMMEDIATE")
        try:
            with contextlib.suppress(self._error):  # the log may still have room for the write
                self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
        finally:
            self._locker.rollback()

    def close(self) -> None:
        """Close the second connection."""
        self._locker.close()
