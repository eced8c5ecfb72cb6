"""The tables of the SQLite journal, their checksums, and the statements that write a batch."""

import sqlite3
import zlib
from typing import Final

from coordinator.consensus.base.adapter import Entry
from coordinator.consensus.storage.commit_record import (
    CommitRecord,
    store_next_record,
    sum_entries,
    sum_others,
)
from coordinator.consensus.storage.disk import Batch, Chunk

ROWS_PER_INSERT_MAX: Final = 32
"""Entries per statement. SQLite keeps a prepared statement for each number of rows."""

TABLES: Final = """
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


def entry_crc(command: bytes, number: int, term: int) -> int:
    """Return the checksum of a row of `entry`."""
    return zlib.crc32(command, (number * 31 + term) & 0xFFFFFFFF)


def vote_crc(term: int, vote: str | None) -> int:
    """Return the checksum of the row of `promise`."""
    return zlib.crc32((vote or "").encode(), term & 0xFFFFFFFF)


def note_crc(name: str, value: str) -> int:
    """Return the checksum of a row of `note`."""
    return zlib.crc32(f"{name}\0{value}".encode())


def find_stale_chunks(db: sqlite3.Connection, name: tuple[int, int] | None) -> list[Chunk]:
    """Return the chunks that are no part of the snapshot with this index and chunk count."""
    snapshot, chunks = name or (-1, 0)
    return [
        (index, number)
        for index, number in db.execute("select snapshot, number from chunk")
        if index != snapshot or number >= chunks
    ]


def write_note(db: sqlite3.Connection, name: str, value: str) -> None:
    """Set a note."""
    row = (name, value, note_crc(name, value))
    db.execute("insert or replace into note values (?, ?, ?)", row)


def commit_batch(db: sqlite3.Connection, batch: Batch, record: CommitRecord) -> CommitRecord:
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
        crc = entry_crc(command, index, term)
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
            (term, vote, vote_crc(term, vote)),
        )
    for name, value in batch.notes.items():
        write_note(db, name, value)
    for (snapshot, number), data in batch.chunks.items():
        db.execute("insert or replace into chunk values (?, ?, ?)", (snapshot, number, data))
    if batch.snapshot is not None:
        db.execute("insert or replace into current values (1, ?, ?)", batch.snapshot)
    for chunk in batch.drops:
        db.execute("delete from chunk where snapshot = ? and number = ?", chunk)
