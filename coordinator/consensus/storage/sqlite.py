"""Store the journal in SQLite, with one synced WAL transaction per step.

The connection holds an exclusive lock, so there is no shared-memory file and no second process can
open the database.
"""

import contextlib
import fcntl
import os
import sqlite3
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from coordinator.consensus.base.adapter import Entry
from coordinator.consensus.storage.commit_record import (
    CommitRecord,
    create_record_table,
    find_loss,
    last_index,
    read_stored_record,
    read_synced_record,
    store_next_record,
    sum_entries,
    sum_others,
    write_synced_record,
)
from coordinator.consensus.storage.disk import (
    Batch,
    Chunk,
    DiskFailed,
    DiskUnwritable,
    JournalRefused,
    RecoveredState,
)
from coordinator.consensus.storage.wal_check import find_wal_damage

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
ROWS_PER_INSERT_MAX: Final = 32
"""Entries per statement. SQLite keeps a prepared statement for each number of rows."""
BUSY_S: Final = 1.0
"""How long to wait at startup for another program, such as a backup, to release the file."""
_RETRYABLE: Final = frozenset({sqlite3.SQLITE_FULL, sqlite3.SQLITE_READONLY})
"""Result codes after which nothing was written, and whose cause an operator can fix."""
_MOVED: Final = sqlite3.SQLITE_READONLY_DBMOVED
"""The file was moved or deleted while open, so further writes would be lost."""
RECOVERY_ADVICE: Final = (
    "if the other members are healthy, move the directory aside and restart, and the node will "
    "catch up from them"
)

_TABLES: Final = """
create table promise (
    one integer primary key check (one = 1),
    term integer not null,
    vote text,
    crc integer not null
);
create table note (
    name text primary key,
    value text not null,
    crc integer not null
) without rowid;
create table entry (
    number integer primary key,
    term integer not null,
    crc integer not null,
    command blob not null
);
create table chunk (
    snapshot integer not null,
    number integer not null,
    data blob not null,
    primary key (snapshot, number)
);
create table current (
    one integer primary key check (one = 1),
    snapshot integer not null,
    chunks integer not null
);
"""
_INTERNAL_NOTES: Final = frozenset({"node", "is_open"})
"""Notes that describe the file itself and are not returned by `load`."""
_CHECKPOINTED_NOTES: Final = frozenset({"members", "moved"})
"""Notes whose changes are checkpointed at once, so that `read_notes` sees them."""


def open_journal(folder: str, node: str) -> "JournalFile":
    """Open or create the node's journal in `folder`. Raises JournalRefused."""
    path = Path(folder) / FILE_NAME
    lock = _lock(Path(folder))
    try:
        if not path.exists():
            _create(path, node)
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
    notes = {name: value for name, value, crc in rows if crc == _note_crc(name, value)}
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
    """Create the file under a temporary name, so that a crash cannot leave a partial journal."""
    temporary = path.with_suffix(".new")
    try:
        if _sibling(path, "-wal").exists():
            raise JournalRefused(
                f"{path}: is missing, but its write-ahead file exists; {RECOVERY_ADVICE}"
            )
        if path.with_name(RECORD_NAME).exists():
            raise JournalRefused(f"{path}: is missing, but {RECORD_NAME} exists; {RECOVERY_ADVICE}")
        temporary.unlink(missing_ok=True)
        with contextlib.closing(sqlite3.connect(temporary, isolation_level=None)) as db:
            _sync_every_commit(db)
            db.execute(f"pragma application_id = {APPLICATION_ID}")
            db.executescript(_TABLES)
            _write_note(db, "node", node)
            db.execute(f"pragma user_version = {FORMAT}")
        temporary.chmod(0o600)
        temporary.rename(path)
        _sync_folder(path.parent)
    except (OSError, sqlite3.Error) as error:
        raise JournalRefused(
            f"{path}: cannot be created ({error}); free disk space, or set another storage.dir"
        ) from error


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


def _sibling(path: Path, suffix: str) -> Path:
    return path.with_name(path.name + suffix)


def _crc(command: bytes, number: int, term: int) -> int:
    return zlib.crc32(command, (number * 31 + term) & 0xFFFFFFFF)


def _vote_crc(term: int, vote: str | None) -> int:
    return zlib.crc32((vote or "").encode(), term & 0xFFFFFFFF)


def _note_crc(name: str, value: str) -> int:
    return zlib.crc32(f"{name}\0{value}".encode())


class JournalFile:
    """A `Disk` backed by SQLite. Call `load` once before `commit`."""

    def __init__(self, path: Path, node: str, lock: int) -> None:
        self.path = str(path)
        self._file = path
        self._node = node
        self._lock: int | None = lock
        self._db: sqlite3.Connection | None = None
        self._is_loaded = False
        self._has_wal = False
        self._record = CommitRecord(0, 0, 0, 0)
        self._record_file: int | None = None

    # Opening.

    def load(self) -> RecoveredState:
        """Return the stored state. Raises JournalRefused if it cannot be trusted."""
        try:
            self._check_header()
            self._has_wal = _sibling(self._file, "-wal").exists()
            db = self._db = sqlite3.connect(self.path, timeout=BUSY_S, isolation_level=None)
            db.execute("pragma locking_mode = exclusive")
            _sync_every_commit(db)
            self._check_identity(db)
            self._check_integrity(db)
            recovered = self._read(db)
            self._check_records(db)
            self._open_record_file()
            # From here on, committed data may exist only in the WAL.
            db.execute(f"pragma wal_autocheckpoint = {CHECKPOINT_PAGES}")
            db.execute("pragma journal_mode = wal")
            db.execute(f"pragma journal_size_limit = {WAL_BYTES_MAX}")
            self._set_open(db, is_open=True)
        except sqlite3.Error as error:
            if _primary_code(error) in {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}:
                raise JournalRefused(
                    f"{self.path}: another program has it open; close that program first"
                ) from error
            if _primary_code(error) in {
                sqlite3.SQLITE_FULL,
                sqlite3.SQLITE_READONLY,
                sqlite3.SQLITE_CANTOPEN,
                sqlite3.SQLITE_PERM,
            }:
                raise JournalRefused(
                    f"{self.path}: cannot be written ({error}); free disk space or make it writable"
                ) from error
            raise self._damaged(f"is damaged ({error})") from error
        except (TypeError, ValueError, AttributeError) as error:  # a column of the wrong type
            raise self._damaged(f"is damaged ({error})") from error
        except OSError as error:
            raise JournalRefused(f"{self.path}: cannot be read ({error.strerror})") from error
        self._is_loaded = True
        return recovered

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
        notes = self._notes(db)
        if error := owner_error(notes, self._node):
            raise JournalRefused(f"{self.path}: {error}")
        if notes.get("is_open") == "1" and not self._has_wal:
            raise self._damaged("its write-ahead file is missing, so the newest entries are lost")

    def _check_integrity(self, db: sqlite3.Connection) -> None:
        (verdict,) = db.execute("pragma quick_check(1)").fetchone()
        if verdict != "ok":
            raise self._damaged(f"is damaged ({str(verdict).splitlines()[-1][:120]})")

    def _check_records(self, db: sqlite3.Connection) -> None:
        stored = read_stored_record(db)
        synced = read_synced_record(self._file.with_name(RECORD_NAME))
        if stored is not None and (reason := find_loss(db, stored, synced)):
            raise self._damaged(reason)
        # The next generation must exceed that of the file, also if the table has no record.
        generation = max((record.generation for record in (stored, synced) if record), default=0)
        self._record = CommitRecord(generation, last_index(db), sum_entries(db), sum_others(db))

    def _open_record_file(self) -> None:
        path = self._file.with_name(RECORD_NAME)
        try:
            self._record_file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise JournalRefused(
                f"{path}: cannot be written ({error.strerror}); free disk space or make it writable"
            ) from error

    def _set_open(self, db: sqlite3.Connection, *, is_open: bool) -> None:
        db.execute("begin immediate")
        create_record_table(db)
        _write_note(db, "is_open", str(int(is_open)))
        record = store_next_record(db, self._record)
        db.execute("commit")
        self._committed(record)
        # Checkpoint the flag into the main file, so that a missing WAL can be detected.
        db.execute("pragma wal_checkpoint(truncate)").fetchone()

    # Reading.

    def _read(self, db: sqlite3.Connection) -> RecoveredState:
        notes = {k: v for k, v in self._notes(db).items() if k not in _INTERNAL_NOTES}
        term, vote = 0, None
        for _, stored_term, stored_vote, crc in db.execute("select * from promise"):
            term, vote = stored_term, stored_vote
            if crc != _vote_crc(term, vote):
                raise self._damaged("its term and vote are damaged")
        name = db.execute("select snapshot, chunks from current").fetchone()
        return RecoveredState(
            term=term,
            vote=vote,
            notes=notes,
            entries=tuple(self._entries(db)),
            snapshot=None if name is None else self._snapshot(db, *name),
            snapshot_id=name,
            stale=tuple(_find_stale_chunks(db, name)),
        )

    def _notes(self, db: sqlite3.Connection) -> dict[str, str]:
        notes: dict[str, str] = {}
        for name, value, crc in db.execute("select * from note"):
            if crc != _note_crc(name, value):
                raise self._damaged(f"its note {name!r} is damaged")
            notes[name] = value
        return notes

    def _entries(self, db: sqlite3.Connection) -> list[Entry]:
        entries: list[Entry] = []
        for number, term, crc, command in db.execute("select * from entry order by number"):
            if crc != _crc(command, number, term):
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
            self._committed(_commit(db, batch, self._record))
        except sqlite3.Error as error:
            reason = f"{self.path}: {error}"
            if _primary_code(error) not in _RETRYABLE or error.sqlite_errorcode == _MOVED:
                raise DiskFailed(reason) from error
            try:
                if db.in_transaction:
                    db.execute("rollback")
            except sqlite3.Error as rollback_error:
                raise DiskFailed(f"{reason}, then {rollback_error}") from error
            raise DiskUnwritable(reason) from error
        if not _CHECKPOINTED_NOTES.isdisjoint(batch.notes):
            with contextlib.suppress(sqlite3.Error):  # the batch is already durable in the WAL
                db.execute("pragma wal_checkpoint(passive)").fetchone()

    def _committed(self, record: CommitRecord) -> None:
        self._record = record
        if self._record_file is not None:
            write_synced_record(self._record_file, record)

    def close(self) -> None:
        """Checkpoint and remove the WAL, then release the lock."""
        db, self._db = self._db, None
        if db is not None:
            # Errors here lose no committed data. A file that failed to load is not updated.
            with contextlib.suppress(sqlite3.Error):
                if self._is_loaded:
                    self._set_open(db, is_open=False)
            with contextlib.suppress(sqlite3.Error):
                db.close()
            if self._has_wal and not self._is_loaded:
                # SQLite has checkpointed and removed the WAL, which must not count as its loss.
                with contextlib.suppress(OSError):
                    _sibling(self._file, "-wal").touch(0o600)
        for descriptor in (self._record_file, self._lock):
            if descriptor is not None:
                os.close(descriptor)
        self._record_file = self._lock = None


def _find_stale_chunks(db: sqlite3.Connection, name: tuple[int, int] | None) -> list[Chunk]:
    snapshot, chunks = name or (-1, 0)
    return [
        (index, number)
        for index, number in db.execute("select snapshot, number from chunk")
        if index != snapshot or number >= chunks
    ]


def _write_note(db: sqlite3.Connection, name: str, value: str) -> None:
    row = (name, value, _note_crc(name, value))
    db.execute("insert or replace into note values (?, ?, ?)", row)


def _commit(db: sqlite3.Connection, batch: Batch, record: CommitRecord) -> CommitRecord:
    """Commit the batch to a journal that matches `record`, and return the new record."""
    is_append = batch.is_append
    if is_append and len(batch.entries) <= ROWS_PER_INSERT_MAX:
        # One statement is a transaction by itself, and faster than three.
        return record.after_append(batch.entries[-1][1], _insert_entries(db, batch.entries))
    db.execute("begin immediate")
    entries_change = _write_entries(db, batch)
    if is_append:
        record = record.after_append(batch.entries[-1][1], entries_change)
    else:
        others_before = sum_others(db)
        _write_others(db, batch)
        record = store_next_record(db, record, entries_change, sum_others(db) - others_before)
    db.execute("commit")
    return record


def _insert_entries(db: sqlite3.Connection, entries: list[Entry]) -> int:
    """Insert the entries with one statement, and return the sum of their checksums."""
    values: list[int | bytes] = []
    crc_sum = 0
    for command, index, term in entries:
        crc = _crc(command, index, term)
        values += (index, term, crc, command)
        crc_sum += crc
    rows = ", ".join(["(?, ?, ?, ?)"] * len(entries))
    db.execute(f"insert into entry values {rows}", values)  # noqa: S608 - only placeholders
    return crc_sum


def _write_entries(db: sqlite3.Connection, batch: Batch) -> int:
    """Change the log, and return the change in the sum of its checksums."""
    sum_change = 0
    if batch.delete_from is not None:
        sum_change -= sum_entries(db, first=batch.delete_from)
        if batch.delete_from == 0:
            db.execute("delete from entry")
        else:
            db.execute("delete from entry where number >= ?", (batch.delete_from,))
    for start in range(0, len(batch.entries), ROWS_PER_INSERT_MAX):
        sum_change += _insert_entries(db, batch.entries[start : start + ROWS_PER_INSERT_MAX])
    if batch.delete_before is not None:
        sum_change -= sum_entries(db, last=batch.delete_before - 1)
        db.execute("delete from entry where number < ?", (batch.delete_before,))
    return sum_change


def _write_others(db: sqlite3.Connection, batch: Batch) -> None:
    if batch.term_and_vote is not None:
        term, vote = batch.term_and_vote
        db.execute(
            "insert or replace into promise values (1, ?, ?, ?)",
            (term, vote, _vote_crc(term, vote)),
        )
    for name, value in batch.notes.items():
        _write_note(db, name, value)
    for (snapshot, number), data in batch.chunks.items():
        db.execute("insert or replace into chunk values (?, ?, ?)", (snapshot, number, data))
    if batch.snapshot is not None:
        db.execute("insert or replace into current values (1, ?, ?)", batch.snapshot)
    for chunk in batch.drops:
        db.execute("delete from chunk where snapshot = ? and number = ?", chunk)


def _primary_code(error: sqlite3.Error) -> int:
    """Return SQLite's primary result code, or SQLITE_MISUSE if the error has none."""
    return getattr(error, "sqlite_errorcode", sqlite3.SQLITE_MISUSE) & 0xFF
