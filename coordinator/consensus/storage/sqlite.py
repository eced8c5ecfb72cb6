"""Store the journal in SQLite, with one synced WAL transaction per batch.

The connection holds an exclusive lock, so there is no shared-memory file and no second process can
open the database.
"""

import contextlib
import errno
import fcntl
import os
import sqlite3
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from coordinator.consensus.base.adapter import Entry, logger
from coordinator.consensus.storage.commit_record import (
    CommitRecord,
    RecordFile,
    create_record_table,
    find_loss,
    last_index,
    proves_complete,
    read_stored_record,
    store_next_record,
    sum_entries,
    sum_others,
)
from coordinator.consensus.storage.disk import (
    Batch,
    DiskFailed,
    DiskUnwritable,
    JournalRefused,
    RecoveredState,
)
from coordinator.consensus.storage.open_file import OpenFile
from coordinator.consensus.storage.tables import (
    TABLES,
    commit_batch,
    entry_crc,
    find_stale_chunks,
    note_crc,
    vote_crc,
    write_note,
)
from coordinator.consensus.storage.wal_check import find_wal_damage, read_salt

FILE_NAME: Final = "journal.sqlite"
RECORD_NAME: Final = f"{FILE_NAME}-commit"
"""The file with the `CommitRecord` of the last synced transaction."""
LOCK_NAME: Final = "lock"
APPLICATION_ID: Final = 0x53436A31
"""Stored in the file header to distinguish journals from other SQLite databases."""
FORMAT: Final = 1
"""Schema version. A file with a newer version is refused."""
CHECKPOINT_PAGES: Final = 1000
"""Checkpoint after 4 MB of WAL, which takes a few milliseconds."""
WAL_BYTES_MAX: Final = 8 << 20
"""A WAL enlarged by a snapshot is truncated to this size at the next checkpoint."""
BUSY_S: Final = 1.0
"""How long to wait at startup for another program, such as a backup, to release the file."""
_RETRYABLE: Final = frozenset(
    {sqlite3.SQLITE_FULL, sqlite3.SQLITE_READONLY, sqlite3.SQLITE_IOERR_WRITE}
)
"""Result codes after which nothing was committed. An exceeded quota is an `IOERR_WRITE`.

A failed sync is not among them: the kernel may have dropped the data, and report success next time.
"""
_UNWRITABLE: Final = frozenset(
    {
        sqlite3.SQLITE_FULL,
        sqlite3.SQLITE_READONLY,
        sqlite3.SQLITE_CANTOPEN,
        sqlite3.SQLITE_PERM,
        sqlite3.SQLITE_IOERR,
    }
)
"""Primary result codes that say nothing about the file's contents."""
_WRITE_ADVICE: Final = "free disk space or quota, or make it writable"
_IO_ERROR_ADVICE: Final = (
    "the disk is failing or a quota is exceeded: check the kernel's log, and repair or replace the"
    " disk, or raise the quota"
)
"""SQLite has one result code for both causes."""
RECOVERY_ADVICE: Final = (
    "if the other members are healthy, move the directory aside and restart, and the node will "
    "catch up from them; otherwise keep it, and see 'No journal opens' in the runbook"
)

_INTERNAL_NOTES: Final = frozenset({"node", "is_open"})
"""Notes that describe the file itself and are not returned by `load`."""
_CHECKPOINTED_NOTES: Final = frozenset({"members", "moved"})
"""Notes whose changes are checkpointed at once, so that `read_notes` sees them."""


def open_journal(folder: str, node: str) -> JournalFile:
    """Open or create the node's journal in `folder`. Raises JournalRefused."""
    path = Path(folder) / FILE_NAME
    lock = _lock(Path(folder))
    try:
        if path.exists():
            logger.info("journal_found node=%s dir=%r", node, str(path.parent.resolve()))
        else:
            _create(path, node)
            logger.info(
                "journal_created node=%s dir=%r advice=%s",
                node,
                str(path.parent.resolve()),
                "this folder is new, so the node starts without state; if it has run before, check"
                " storage.dir and the working directory",
            )
        return JournalFile(path, node, lock)
    except BaseException:
        os.close(lock)
        raise


def read_notes(folder: str) -> dict[str, str]:
    """Return the notes as of the last checkpoint, without locking or writing anything.

    The result is empty if there is no journal. Raises JournalRefused if it cannot be read.
    """
    path = Path(folder).absolute() / FILE_NAME
    try:
        if not path.exists():
            return {}
        with contextlib.closing(sqlite3.connect(f"{path.as_uri()}?immutable=1", uri=True)) as db:
            rows = db.execute("select * from note").fetchall()
    except (OSError, sqlite3.Error, UnicodeDecodeError) as error:  # SQLite quotes a damaged schema
        raise JournalRefused(f"{path}: cannot be read ({error})") from error
    notes = {name: value for name, value, crc in rows if crc == note_crc(name, value)}
    if len(notes) != len(rows):
        raise JournalRefused(f"{path}: is damaged")
    return notes


def owner_error(notes: Mapping[str, str], node: str) -> str | None:
    """Return an error message if the journal with these notes is another node's."""
    if notes.get("node") == node:
        return None
    return f"belongs to node {notes.get('node')!r}, not {node!r}; correct node.name or storage.dir"


def _lock(folder: Path) -> int:
    """Lock the directory and return the descriptor. The lock ends with the process."""
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = os.open(folder / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise JournalRefused(
            f"{folder}: cannot be used ({error.strerror}); make it writable for this node, or set "
            "another storage.dir"
        ) from error
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(lock)
        raise JournalRefused(
            f"{folder}: in use by another process; stop it, or give each node its own storage.dir"
        ) from error
    return lock


def _create(path: Path, node: str) -> None:
    try:
        if _sibling(path, "-wal").exists():
            raise JournalRefused(
                f"{path}: is missing, but its write-ahead file exists; {RECOVERY_ADVICE}"
            )
        if path.with_name(RECORD_NAME).exists():
            raise JournalRefused(f"{path}: is missing, but {RECORD_NAME} exists; {RECOVERY_ADVICE}")
        with _new_database(path) as db:
            db.executescript(f"begin; {TABLES}")
            db.execute(f"pragma application_id = {APPLICATION_ID}")
            write_note(db, "node", node)
            db.execute(f"pragma user_version = {FORMAT}")
            db.execute("commit")
    except (OSError, sqlite3.Error) as error:
        raise JournalRefused(
            f"{path}: cannot be created ({error}); {_write_advice(error)},"
            " or set another storage.dir"
        ) from error


@contextlib.contextmanager
def _new_database(path: Path) -> Iterator[sqlite3.Connection]:
    """Fill a file under a temporary name, so that a crash cannot leave a partial journal."""
    temporary = path.with_suffix(".new")
    temporary.unlink(missing_ok=True)
    temporary.touch(0o600)
    with contextlib.closing(sqlite3.connect(temporary, isolation_level=None)) as db:
        _sync_every_commit(db)
        db.execute("pragma journal_mode = memory")
        yield db
    _sibling(path, "-wal").unlink(missing_ok=True)
    temporary.rename(path)
    _sync_folder(path.parent)


def _sync_every_commit(db: sqlite3.Connection) -> None:
    # On macOS, fsync leaves data in the drive's cache. Other platforms ignore `fullfsync`.
    db.execute("pragma fullfsync = on")
    db.execute("pragma synchronous = full")


def _sync_folder(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _write_advice(error: sqlite3.Error | OSError) -> str:
    if isinstance(error, OSError):
        is_io_error = error.errno == errno.EIO
    else:
        is_io_error = _result_code(error) & 0xFF == sqlite3.SQLITE_IOERR
    return _IO_ERROR_ADVICE if is_io_error else _WRITE_ADVICE


def _sibling(path: Path, suffix: str) -> Path:
    return path.with_name(path.name + suffix)


class JournalFile:
    """A `Disk` backed by SQLite. Call `load` first, and use it from one thread at a time."""

    def __init__(self, path: Path, node: str, lock: int) -> None:
        self.path = str(path)
        self._file = path
        self._node = node
        self._lock: int | None = lock
        self._db: sqlite3.Connection | None = None
        self._is_loaded = False
        self._keeps_wal = False
        """Whether closing must leave a WAL, because the file may be marked as open."""
        self._record = CommitRecord(0, 0, 0, 0)
        self._record_file = RecordFile(path.with_name(RECORD_NAME))
        self._open_files: dict[str, OpenFile] = {}
        self.file_fault: str | None = None

    # Opening.

    def load(self) -> RecoveredState:
        """Return the stored state. Raises JournalRefused if it cannot be trusted."""
        try:
            self._check_header()
            has_wal = self._keeps_wal = _sibling(self._file, "-wal").exists()
            db = self._db = sqlite3.connect(
                self.path, timeout=BUSY_S, isolation_level=None, check_same_thread=False
            )
            db.execute("pragma locking_mode = exclusive")
            _sync_every_commit(db)
            self._check_identity(db)
            self._check_integrity(db)
            recovered = self._read(db)
            self._check_records(db, has_wal=has_wal)
            self._keeps_wal = True
            self._open_record_file()
            # From here on, committed data may exist only in the WAL.
            db.execute(f"pragma wal_autocheckpoint = {CHECKPOINT_PAGES}")
            db.execute("pragma journal_mode = wal").fetchall()
            db.execute(f"pragma journal_size_limit = {WAL_BYTES_MAX}")
            self._set_open(db, is_open=True)
            self._open_files["main"] = OpenFile(self._file)
            self._open_files["wal"] = OpenFile(_sibling(self._file, "-wal"))
        except sqlite3.Error as error:
            raise self._refusal(error) from error
        except (TypeError, ValueError, AttributeError) as error:  # a damaged column
            raise self._damaged(f"is damaged ({error})") from error
        except OSError as error:
            raise JournalRefused(f"{self.path}: cannot be read ({error.strerror})") from error
        self._is_loaded = True
        return recovered

    def _refusal(self, error: sqlite3.Error) -> JournalRefused:
        code = _result_code(error)
        primary_code = code & 0xFF
        if primary_code in {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}:
            return JournalRefused(
                f"{self.path}: another program has it open; close that program first"
            )
        if code in {sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_IOERR_SHORT_READ}:
            return self._damaged(f"cannot be read ({error})")
        if primary_code in _UNWRITABLE:
            return JournalRefused(
                f"{self.path}: cannot be written ({error}); {_write_advice(error)}"
            )
        return self._damaged(f"is damaged ({error})")

    def _damaged(self, reason: str) -> JournalRefused:
        return JournalRefused(f"{self.path}: {reason}; {RECOVERY_ADVICE}")

    def _check_header(self) -> None:
        # Check before connecting, because SQLite treats an empty file as a new database.
        with self._file.open("rb") as file:
            header = file.read(100)
        if len(header) < 100:
            raise self._damaged(f"is truncated to {len(header)} bytes")
        if not header.startswith(b"SQLite format 3\0"):
            raise self._damaged("is not a SQLite file")
        if int.from_bytes(header[68:72]) != APPLICATION_ID:
            raise JournalRefused(
                f"{self.path}: belongs to another program; set another storage.dir"
            )
        if reason := find_wal_damage(_sibling(self._file, "-wal")):
            raise self._damaged(f"its write-ahead file {reason}")

    def _check_identity(self, db: sqlite3.Connection) -> None:
        (version,) = db.execute("pragma user_version").fetchone()
        if version > FORMAT:
            raise JournalRefused(
                f"{self.path}: has format {version}, but this version reads {FORMAT}; start the "
                "newer version that wrote it, or move the directory aside to rejoin empty"
            )
        if error := owner_error(self._notes(db), self._node):
            raise JournalRefused(f"{self.path}: {error}")

    def _check_integrity(self, db: sqlite3.Connection) -> None:
        (verdict,) = db.execute("pragma quick_check(1)").fetchone()
        if verdict != "ok":
            raise self._damaged(f"is damaged ({str(verdict).splitlines()[-1][:120]})")

    def _check_records(self, db: sqlite3.Connection, *, has_wal: bool) -> None:
        stored = read_stored_record(db)
        synced, covers_checkpoints = self._record_file.read()
        # SQLite itself removes the WAL after copying it, whichever program closes the file.
        is_wal_missing = not has_wal and self._notes(db).get("is_open") == "1"
        if is_wal_missing and not proves_complete(
            db, stored, synced, covers_checkpoints=covers_checkpoints
        ):
            raise self._damaged(
                "its write-ahead file is missing, so it may lack the newest entries"
            )
        if stored is not None and (reason := find_loss(db, stored, synced)):
            raise self._damaged(reason)
        # The next generation must exceed that of the file, also if the table has no record.
        generation = max((record.generation for record in (stored, synced) if record), default=0)
        self._record = CommitRecord(generation, last_index(db), sum_entries(db), sum_others(db))

    def _open_record_file(self) -> None:
        try:
            self._record_file.open()
        except OSError as error:
            raise JournalRefused(
                f"{self._record_file.path}: cannot be written ({error.strerror});"
                f" {_write_advice(error)}"
            ) from error

    def _set_open(self, db: sqlite3.Connection, *, is_open: bool) -> None:
        db.execute("begin immediate")
        create_record_table(db)
        write_note(db, "is_open", str(int(is_open)))
        record = store_next_record(db, self._record)
        db.execute("commit")
        self._record = record
        self._record_file.write(record)
        # Checkpoint the flag into the main file, so that a missing WAL can be detected.
        db.execute("pragma wal_checkpoint(truncate)").fetchone()

    # Reading.

    def _read(self, db: sqlite3.Connection) -> RecoveredState:
        notes = {k: v for k, v in self._notes(db).items() if k not in _INTERNAL_NOTES}
        term, vote = 0, None
        for _, stored_term, stored_vote, crc in db.execute("select * from promise"):
            term, vote = stored_term, stored_vote
            if crc != vote_crc(term, vote):
                raise self._damaged("its term and vote are damaged")
        name = db.execute("select snapshot, chunks from current").fetchone()
        return RecoveredState(
            term=term,
            vote=vote,
            notes=notes,
            entries=tuple(self._entries(db)),
            snapshot=None if name is None else self._snapshot(db, *name),
            snapshot_id=name,
            stale=tuple(find_stale_chunks(db, name)),
        )

    def _notes(self, db: sqlite3.Connection) -> dict[str, str]:
        notes: dict[str, str] = {}
        for name, value, crc in db.execute("select * from note"):
            if crc != note_crc(name, value):
                raise self._damaged(f"its note {name!r} is damaged")
            notes[name] = value
        return notes

    def _entries(self, db: sqlite3.Connection) -> list[Entry]:
        entries: list[Entry] = []
        for number, term, crc, command in db.execute("select * from entry order by number"):
            if crc != entry_crc(command, number, term):
                raise self._damaged(f"its entry {number} is damaged")
            if entries and number != entries[-1][1] + 1:
                raise self._damaged(f"its entries after {entries[-1][1]} are missing")
            entries.append((command, number, term))
        return entries

    def _snapshot(self, db: sqlite3.Connection, snapshot: int, chunks: int) -> bytes:
        rows = db.execute(
            "select data from chunk where snapshot = ? and number < ? order by number",
            (snapshot, chunks),
        ).fetchall()
        if len(rows) != chunks:
            raise self._damaged(f"{chunks - len(rows)} parts of its snapshot are missing")
        return b"".join(data for (data,) in rows)

    # Writing.

    def commit(self, batch: Batch) -> None:
        """Write and sync the batch atomically. Raises DiskUnwritable or DiskFailed."""
        db = self._db
        if db is None:
            raise DiskFailed(f"{self.path}: is closed")
        try:
            self._record = commit_batch(db, batch, self._record)
        except sqlite3.Error as error:
            reason = f"{self.path}: {error}"
            if _result_code(error) not in _RETRYABLE:
                raise DiskFailed(reason) from error
            try:
                if db.in_transaction:
                    db.execute("rollback")
            except sqlite3.Error as rollback_error:
                raise DiskFailed(f"{reason}, then {rollback_error}") from error
            raise DiskUnwritable(f"{reason}; {_write_advice(error)}") from error
        self._record_file.write_commit(self._record, read_salt(self._open_files["wal"].descriptor))
        if not _CHECKPOINTED_NOTES.isdisjoint(batch.notes):
            with contextlib.suppress(sqlite3.Error):  # the batch is already durable in the WAL
                db.execute("pragma wal_checkpoint(passive)").fetchone()

    # Files that disappear.

    def check_files(self) -> None:
        """Update `file_fault`. Write the journal anew if two checks in a row find it deleted.

        The first check may see a folder that is still being removed. A journal that was moved is
        left alone, because a second copy could later be started with outdated votes.
        """
        if self._db is None:
            return
        missing = [file for file in self._open_files.values() if not file.is_in_place]
        if not missing:
            self.file_fault = None
        elif self.file_fault is None:
            self.file_fault = (
                f"{missing[0].path} was deleted, moved or replaced, so a restart would lose this "
                "node's state; save a backup, and see ShardCoordinatorDiskFault in the runbook"
            )
            logger.error("journal_missing node=%s file=%s", self._node, missing[0].path)
        else:
            try:
                if all(file.is_deleted for file in missing):
                    self._rewrite(self._db)
            except (OSError, sqlite3.Error, JournalRefused) as error:
                logger.error("journal_not_rewritten node=%s why=%r", self._node, str(error))

    def _rewrite(self, db: sqlite3.Connection) -> None:
        """Copy the journal from its open files to its path, and continue with the copy."""
        self._unlock()
        self._lock = _lock(self._file.parent)
        with _new_database(self._file) as copy:
            db.backup(copy)
            write_note(copy, "is_open", "0")
            copy.execute("pragma wal_checkpoint(truncate)").fetchone()
        self._disconnect()
        try:
            self.load()
        except JournalRefused:
            self._disconnect()  # the next commit fails, and the node restarts from the copy
            raise
        self.file_fault = None
        logger.warning("journal_rewritten node=%s file=%s", self._node, self.path)

    # Closing. Errors here lose no committed data.

    def close(self) -> None:
        """Checkpoint and remove the WAL, then release the lock."""
        if self._db is not None and self._is_loaded:
            with contextlib.suppress(sqlite3.Error):
                self._set_open(self._db, is_open=False)
                self._keeps_wal = False
        self._disconnect()
        self._unlock()

    def _disconnect(self) -> None:
        db, self._db = self._db, None
        if db is None:
            return
        is_in_place = all(file.is_in_place for file in self._open_files.values())
        with contextlib.suppress(sqlite3.Error):
            db.close()
        if self._keeps_wal and is_in_place:
            # SQLite has checkpointed and removed the WAL, which must not count as its loss.
            with contextlib.suppress(OSError):
                _sibling(self._file, "-wal").touch(0o600)
        self._record_file.close()
        for file in self._open_files.values():
            os.close(file.descriptor)
        self._open_files.clear()

    def _unlock(self) -> None:
        lock, self._lock = self._lock, None
        if lock is not None:
            os.close(lock)


def _result_code(error: sqlite3.Error) -> int:
    """Return SQLite's extended result code, or SQLITE_MISUSE if the error has none."""
    return getattr(error, "sqlite_errorcode", sqlite3.SQLITE_MISUSE)
