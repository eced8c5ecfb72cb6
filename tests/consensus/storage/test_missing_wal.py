"""A journal that is marked as open, but has no WAL, opens only if it provably lacks nothing."""

import contextlib
import os
import sqlite3

import pytest

from coordinator.consensus.storage import sqlite
from coordinator.consensus.storage.disk import Batch, JournalRefused
from coordinator.consensus.storage.sqlite import FILE_NAME, RECORD_NAME
from tests.consensus.storage.journals import copy_as_if_killed, make_entries, opened_journal

WAL_NAME = f"{FILE_NAME}-wal"
RELEASED_RECORD_BYTES = 36
"""The part of the record file that 0.5.0 writes."""


def check_integrity(folder):
    """SQLite copies the WAL into the main file, and removes it."""
    with contextlib.closing(sqlite3.connect(folder / FILE_NAME)) as db:
        assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
    assert not (folder / WAL_NAME).exists()


def count_entries(folder):
    """Return None if the journal is refused, also at the second attempt."""
    for _ in range(2):
        with contextlib.suppress(JournalRefused), opened_journal(folder) as (_, recovered):
            return len(recovered.entries)
    return None


@pytest.mark.parametrize(
    ("commits_behind", "record_bytes", "expected"),
    [
        (0, None, 3),
        (1, None, 3),
        (0, RELEASED_RECORD_BYTES, 3),
        (1, RELEASED_RECORD_BYTES, None),
        (0, 0, None),
    ],
)
def test_after_an_integrity_check_the_record_decides(
    ram_dir, commits_behind, record_bytes, expected
):
    records = []
    with opened_journal(ram_dir / "a") as (file, _):
        for entry in make_entries(first=1, count=3):
            file.commit(Batch(entries=[entry]))
            records.insert(0, (ram_dir / "a" / RECORD_NAME).read_bytes())
        crashed = copy_as_if_killed(ram_dir / "a", ram_dir / "crashed")
    (crashed / RECORD_NAME).write_bytes(records[commits_behind][:record_bytes])
    check_integrity(crashed)
    assert count_entries(crashed) == expected


def test_after_a_power_failure_a_lost_wal_is_refused_and_a_copied_one_is_not(ram_dir, monkeypatch):
    monkeypatch.setattr(sqlite, "CHECKPOINT_PAGES", 5)
    folder, synced_records, refusals = ram_dir / "a", [], 0

    def cut_power():
        crashed = copy_as_if_killed(folder, ram_dir / "crashed")
        (crashed / RECORD_NAME).write_bytes(synced_records[-1])
        return crashed

    with opened_journal(folder) as (file, _):
        record = folder / RECORD_NAME
        monkeypatch.setattr(os, "fsync", lambda _: synced_records.append(record.read_bytes()))
        for count in range(1, 16):
            file.commit(Batch(entries=make_entries(first=count, count=1)))
            check_integrity(copied := cut_power())
            assert count_entries(copied) == count
            lost = cut_power()
            (lost / WAL_NAME).unlink()
            found = count_entries(lost)
            assert found in (None, count)
            refusals += found is None
    assert (refusals, len(synced_records)) == (12, 3)
