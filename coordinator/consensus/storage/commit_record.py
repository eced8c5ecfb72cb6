"""Detect a journal that is well-formed, but lacks something that was committed.

SQLite takes a damaged end of its WAL for an interrupted write, and cannot tell an outdated page
from a current one. A `CommitRecord` describes the journal after a commit, and is kept twice:

- In a table, by each transaction that changes more than the end of the log. A plain append leaves
  it out, because a second page would slow it down. The other tables must match this record.
- In a separate file, after each transaction is synced. The journal must have reached this record.
  The file is rarely synced, so a power failure can leave an older record, but no newer one.

The file *covers checkpoints*: it is synced with the first commit after each. Whenever the WAL holds
an acknowledged commit, the record on disk is thus ahead of the main file, and shows the WAL's loss.

A missing WAL need not be a loss, because SQLite removes it after a checkpoint. A journal without a
clean stop and without a WAL therefore opens if it has reached the file's record. 0.5.0 never synced
the file, so its record must match exactly. Earlier releases update neither record, and a trigger
empties the table when they open the journal. Their journals are refused without a WAL.

Syncing the file after each transaction would double the time of a write.
"""

import contextlib
import os
import sqlite3
import zlib
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

_FIELDS: Final = Struct("<qqqq")
_CRC_BYTES: Final = 4
_SCHEMA: Final = (
    """create table if not exists commit_record (
        one integer primary key check (one = 1),
        generation integer not null,
        last_index integer not null,
        entries_sum integer not null,
        others_sum integer not null
    )""",
    # This index is a second copy of the generation, which nothing else checks. If damage raised
    # the generation, `find_loss` would ignore the record in the separate file as outdated. Earlier
    # releases would not update a checksum, but SQLite updates an index for them.
    "create index if not exists commit_generation on commit_record (generation)",
    # Releases before 0.5.0 do not update the record, but set this note when they open the file.
    """create trigger if not exists drop_commit_record after insert on note
    when new.name = 'is_open' begin delete from commit_record; end""",
)


class CommitRecord(NamedTuple):
    """The contents of a journal, without snapshot chunks, which have their own checksum."""

    generation: int
    """Rises each time that the record is stored in the table."""
    last_index: int
    entries_sum: int
    """The sum of the checksums of the entries up to `last_index`."""
    others_sum: int
    """The same for the term, vote and notes, and for the name of the current snapshot."""

    def after_append(self, index: int, added_sum: int) -> CommitRecord:
        """Return the record after a commit that has only added entries, up to `index`."""
        entries_sum = self.entries_sum + added_sum
        return CommitRecord(self.generation, index, entries_sum, self.others_sum)


def last_index(db: sqlite3.Connection) -> int:
    """Return the index of the last entry, or 0."""
    return int(db.execute("select coalesce(max(number), 0) from entry").fetchone()[0])


def sum_entries(db: sqlite3.Connection, first: int = 0, last: int = 2**63 - 1) -> int:
    """Return the sum of the checksums of the entries with these indexes, inclusive."""
    query = "select coalesce(sum(crc), 0) from entry where number between ? and ?"
    return int(db.execute(query, (first, last)).fetchone()[0])


def sum_others(db: sqlite3.Connection) -> int:
    """Return the `others_sum` of the journal."""
    query = """select coalesce(sum(crc), 0) from (
        select crc from promise
        union all select crc from note where name != 'is_open'
        union all select snapshot + chunks from current
    )"""
    return int(db.execute(query).fetchone()[0])


def create_record_table(db: sqlite3.Connection) -> None:
    """Add the table unless the journal has it. Earlier releases can still use the journal."""
    for statement in _SCHEMA:
        db.execute(statement)


def store_next_record(
    db: sqlite3.Connection, previous: CommitRecord, entries_change: int = 0, others_change: int = 0
) -> CommitRecord:
    """Store and return the record of a transaction that has changed the sums by these amounts.

    The sums are not read again, because the disk may have lost a write since the journal opened.
    """
    record = CommitRecord(
        previous.generation + 1,
        last_index(db),
        previous.entries_sum + entries_change,
        previous.others_sum + others_change,
    )
    db.execute("insert or replace into commit_record values (1, ?, ?, ?, ?)", record)
    return record


def read_stored_record(db: sqlite3.Connection) -> CommitRecord | None:
    """Return the table's record, or None if the journal is new or an earlier release used it.

    Raises ValueError if it is damaged.
    """
    # SQLite accepts a name whose case has been changed by a flipped bit.
    query = "select 1 from sqlite_master where name = 'commit_record' collate nocase"
    if not db.execute(query).fetchone():
        return None
    if db.execute("pragma integrity_check(commit_record)").fetchall() != [("ok",)]:
        raise ValueError("its commit record does not match its index")
    row = db.execute("select * from commit_record").fetchone()
    return None if row is None else CommitRecord(*row[1:])


def find_loss(
    db: sqlite3.Connection, stored: CommitRecord, synced: CommitRecord | None
) -> str | None:
    """Describe what the journal lacks, given the records in its table and in the separate file."""
    records = [stored]
    if synced is not None and synced.generation > stored.generation:
        return "its newest changes are lost"
    if synced is not None and synced.generation == stored.generation:
        records.append(synced)
    for record in records:
        if sum_entries(db, last=record.last_index) != record.entries_sum:
            return f"some of its entries up to {record.last_index} are lost"
    if sum_others(db) != stored.others_sum:
        return "its term, vote, notes or snapshot are outdated"
    return None


def proves_complete(
    db: sqlite3.Connection,
    stored: CommitRecord | None,
    synced: CommitRecord | None,
    *,
    covers_checkpoints: bool,
) -> bool:
    """Return whether the records show that a journal without its WAL lacks nothing."""
    if stored is None or synced is None or find_loss(db, stored, synced):
        return False
    if covers_checkpoints:
        return True
    # 0.5.0 never synced the file. A record that is behind the journal may be behind the WAL too.
    return (synced.generation, synced.last_index) == (stored.generation, last_index(db))


class RecordFile:
    """The separate file: a record, its checksum, and the checksum again if it covers checkpoints.

    0.5.0 reads and overwrites only the first two parts.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._descriptor = -1
        self._synced_salt: bytes | None = None

    def read(self) -> tuple[CommitRecord | None, bool]:
        """Return the record, or None if it is missing or damaged, and if it covers checkpoints."""
        try:
            with self.path.open("rb") as file:
                fields, crc, second_crc = map(file.read, (_FIELDS.size, _CRC_BYTES, _CRC_BYTES))
        except OSError:
            return None, False
        if crc != zlib.crc32(fields).to_bytes(_CRC_BYTES):
            return None, False
        return CommitRecord(*_FIELDS.unpack(fields)), second_crc == crc

    def open(self) -> None:
        """Open the file for writing. Raises OSError."""
        self._descriptor = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)

    def write(self, record: CommitRecord) -> None:
        """Replace the record. Call it only once the transaction is on disk."""
        with contextlib.suppress(OSError):  # the older record remains true
            os.pwrite(self._descriptor, _encode(record), 0)

    def write_commit(self, record: CommitRecord, wal_salt: bytes) -> None:
        """Like `write`, but also sync the file if the salt shows that there was a checkpoint."""
        if wal_salt == self._synced_salt:
            self.write(record)
            return
        try:
            os.pwrite(self._descriptor, _encode(record), 0)
            os.fsync(self._descriptor)
        except OSError:
            # The older record would now vouch for a main file that lacks this commit.
            with contextlib.suppress(OSError):
                os.ftruncate(self._descriptor, 0)
        else:
            self._synced_salt = wal_salt

    def close(self) -> None:
        """Close the file, if it is open."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            with contextlib.suppress(OSError):  # NFS reports a failed write here
                os.close(descriptor)


def _encode(record: CommitRecord) -> bytes:
    fields = _FIELDS.pack(*record)
    return fields + 2 * zlib.crc32(fields).to_bytes(_CRC_BYTES)
