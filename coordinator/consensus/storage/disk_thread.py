"""Run the journal's writes in a thread, so that a slow disk does not block the event loop."""

import contextlib
import threading
import time
from queue import Empty, SimpleQueue
from typing import Final

from coordinator.consensus.storage.disk import (
    Batch,
    DiskFailed,
    DiskUnwritable,
    PendingCommit,
    RecoveredState,
)
from coordinator.consensus.storage.sqlite import JournalFile

WAIT_S: Final = 0.05
"""How long the event loop waits for a commit before it continues: under half a ping interval.

Beside a busy loop, the thread would wait for the interpreter lock after each SQL statement.
"""
CHECK_INTERVAL_S: Final = 2.0
"""How often the thread checks that the journal's files are still in their folder."""


class DiskThread:
    """A `Disk` whose commits continue in the background after `WAIT_S`."""

    def __init__(self, file: JournalFile) -> None:
        self.path = file.path
        self._file = file
        self._batches: SimpleQueue[Batch | None] = SimpleQueue()
        self._outcomes: SimpleQueue[Exception | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="journal", daemon=True)

    @property
    def file_fault(self) -> str | None:
        """Why a restart would not find what is being written."""
        return self._file.file_fault

    def load(self) -> RecoveredState:
        """Return the stored state, and start the thread. Raises JournalRefused."""
        recovered = self._file.load()
        self._thread.start()
        return recovered

    def commit(self, batch: Batch) -> PendingCommit | None:
        """See `Disk.commit`."""
        self._batches.put(batch)
        return None if self._has_ended(WAIT_S) else self._has_ended

    def _has_ended(self, wait_s: float = 0.0) -> bool:
        try:
            error = self._outcomes.get(timeout=wait_s)
        except Empty:
            return False
        if error is not None:
            raise error
        return True

    def close(self) -> None:
        """Wait for the commit in progress, and close the file."""
        if self._thread.is_alive():
            self._batches.put(None)
            self._thread.join()
        self._file.close()

    def _run(self) -> None:
        check_at_s = time.monotonic() + CHECK_INTERVAL_S
        while True:
            with contextlib.suppress(Empty):
                batch = self._batches.get(timeout=CHECK_INTERVAL_S)
                if batch is None:
                    return
                self._outcomes.put(self._try_commit(batch))
            if time.monotonic() >= check_at_s:
                self._file.check_files()
                check_at_s = time.monotonic() + CHECK_INTERVAL_S

    def _try_commit(self, batch: Batch) -> Exception | None:
        try:
            self._file.commit(batch)
        except (DiskUnwritable, DiskFailed) as error:
            return error
        except Exception as error:  # noqa: BLE001 - the member must learn of every failure
            return DiskFailed(f"{self.path}: {error!r}")
        return None
