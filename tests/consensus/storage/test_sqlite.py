"""The SQLite journal stores every commit durably, and reuses its space.

A journal is a node's Raft state on disk: log entries, the term and vote, notes (node metadata) and
snapshot chunks. Each Raft step commits one `Batch` of changes to it. `opened_journal` yields the
file and the state recovered from it. WAL is SQLite's write-ahead file, and `ram_dir` is a temporary
folder whose syncs cost nothing.
"""

import functools
import shutil
import sqlite3
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from coordinator.consensus.storage.disk import Batch, RecoveredState
from coordinator.consensus.storage.journal import CHUNK_BYTES, Journal
from coordinator.consensus.storage.sqlite import FILE_NAME, WAL_BYTES_MAX
from tests.consensus.harness import entry
from tests.consensus.storage.journals import (
    copy_as_if_killed,
    journal_after_crash,
    make_entries,
    opened_journal,
)
from tests.sim.disk import SimDisk

SYNCHRONOUS_FULL = 2
"""The value of the pragma with which SQLite syncs the WAL at every commit."""


def read_pragma(connection, name):
    (value,) = connection.execute(f"pragma {name}").fetchone()
    return value


def test_a_new_journal_is_empty_and_then_returns_its_commits(tmp_path):
    folder = tmp_path / "not" / "there"
    with opened_journal(folder) as (file, recovered):
        assert recovered == RecoveredState()
        file.commit(
            Batch(
                entries=make_entries(first=1, count=5),
                term_and_vote=(3, "n2"),
                notes={"nonce": "a"},
            )
        )
        file.commit(
            Batch(
                delete_from=4,  # deletes the entries from index 4 on, before the new one is added
                entries=make_entries(first=4, count=1, term=3),
                delete_before=2,  # compacts entry 1 away
                term_and_vote=(4, None),
            )
        )
    with opened_journal(folder) as (_, recovered):
        assert (recovered.term, recovered.vote, recovered.notes) == (4, None, {"nonce": "a"})
        assert list(recovered.entries) == [
            *make_entries(first=2, count=2),
            *make_entries(first=4, count=1, term=3),
        ]


def test_each_start_logs_the_absolute_folder_and_whether_it_is_new(tmp_path, monkeypatch, caplog):
    caplog.set_level("INFO")
    for folder, event in [("a", "created"), ("a", "found"), ("b", "created")]:
        (tmp_path / folder).mkdir(exist_ok=True)
        monkeypatch.chdir(tmp_path / folder)
        caplog.clear()
        with opened_journal(Path("data")):
            (message,) = caplog.messages
        assert message.startswith(f"journal_{event} ")
        assert f"dir='{tmp_path / folder / 'data'}'" in message


def test_commits_survive_a_kill(tmp_path):
    # Six steps each stored the next term, a vote ("v0" to "v5") and three entries.
    crashed = journal_after_crash(tmp_path / "a")
    with opened_journal(crashed) as (_, recovered):
        assert (recovered.term, recovered.vote) == (6, "v5")
        assert list(recovered.entries) == make_entries(first=1, count=18)


def test_a_snapshot_is_current_from_its_last_chunk_on(tmp_path):
    # Chunks are keyed by (snapshot index, chunk number). A batch makes a snapshot the current one
    # with `snapshot=(snapshot index, chunk count)`, and deletes chunks with `drops`.
    with opened_journal(tmp_path) as (file, _):
        file.commit(
            Batch(entries=make_entries(first=1, count=1), chunks={(9, 0): b"one", (9, 1): b"two"})
        )
        file.commit(Batch(chunks={(9, 2): b"three"}, snapshot=(9, 3)))
        file.commit(Batch(chunks={(20, 0): b"half"}))
    with opened_journal(tmp_path) as (file, recovered):
        assert recovered.snapshot == b"onetwothree"
        assert recovered.snapshot_id == (9, 3)
        assert recovered.stale == ((20, 0),)  # the chunk of an unfinished snapshot
        file.commit(Batch(drops=list(recovered.stale)))
    with opened_journal(tmp_path) as (_, recovered):
        assert recovered.stale == ()


LOG_CHANGES = st.lists(
    st.one_of(
        st.tuples(st.just("add"), st.integers(1, 4)),  # entries to append
        st.tuples(st.just("cut_end"), st.integers(0, 6)),  # entries to delete
        st.tuples(st.just("cut_front"), st.integers(0, 6)),  # entries to delete
        st.tuples(st.just("install"), st.integers(5, 9)),  # how far the snapshot is ahead
        st.tuples(st.just("vote"), st.integers(0, 3)),  # terms to advance
        st.tuples(st.just("snapshot"), st.integers(0, 3 * CHUNK_BYTES)),  # its size
        st.tuples(st.just("sync"), st.just(0)),
    ),
    max_size=40,
)


def apply_script(log, script):
    """Apply changes as PySyncObj, the Raft library, would. Then sync until all is stored."""
    term = 0
    # The fewest entries that a cut at the end, or at the front, may leave.
    log.keep_head, log.keep_tail = 1, 2
    # A new node syncs the placeholder entry that starts its log before it can compact anything.
    log.add(*entry(index=1, term=0))
    log.sync()
    for action, number in script:
        _command, last, _term = log[-1]
        if action == "add":
            for offset in range(number):
                log.add(*entry(index=last + 1 + offset, term=term, payload=bytes(offset)))
        elif action == "cut_end":
            log.deleteEntriesFrom(max(1, len(log) - number))
        elif action == "cut_front":
            log.deleteEntriesTo(number)
        elif action == "install":  # a snapshot from the leader replaces the log
            log.clear()
            log.add(*entry(index=last + number, term=term, payload=b"first"))
            log.add(*entry(index=last + number + 1, term=term, payload=b"last"))
            log.snapshot_storage.put(b"i" * number, last + number + 1, at_once=True)
            log.sync()
        elif action == "vote":
            term += number
            log.setCurrentTerm(term, f"n{number}" if number else None)
        elif action == "snapshot" and not log.snapshot_storage.is_busy:
            log.snapshot_storage.put(b"s" * (number + 1), last, at_once=False)
        elif action == "sync":
            log.sync()
    while log.is_behind:
        log.sync()
    log.sync()


@pytest.mark.heavy
@settings(
    max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
@given(script=LOG_CHANGES)
def test_the_file_matches_the_simulated_disk_for_any_changes(ram_dir, script):
    folder = ram_dir / "journal"
    shutil.rmtree(folder, ignore_errors=True)
    sim = SimDisk("n1")
    simulated_journal = Journal(sim, sim.load())
    apply_script(simulated_journal, script)
    with opened_journal(folder) as (file, recovered):
        file_journal = Journal(file, recovered)
        apply_script(file_journal, script)
        crashed = copy_as_if_killed(folder, folder.with_name(folder.name + "-left"))
    with opened_journal(crashed) as (_, recovered):
        assert recovered == sim.load()
        assert recovered.entries == tuple(file_journal[:])
        assert (recovered.term, recovered.vote) == (
            file_journal.getCurrentTerm(),
            file_journal.getVotedForNodeId(),
        )


def test_every_commit_is_synced_and_the_file_is_locked_exclusively(tmp_path):
    with opened_journal(tmp_path) as (file, _):
        assert read_pragma(file._db, "journal_mode") == "wal"
        assert read_pragma(file._db, "synchronous") == SYNCHRONOUS_FULL
        assert read_pragma(file._db, "locking_mode") == "exclusive"
        # SQLite creates this file only if other processes may share the database.
        assert not (tmp_path / f"{FILE_NAME}-shm").exists()


def test_a_large_snapshot_leaves_no_large_write_ahead_file(tmp_path):
    with opened_journal(tmp_path) as (file, _):
        chunks = {(9, number): bytes(CHUNK_BYTES) for number in range(80)}
        file.commit(Batch(chunks=chunks, snapshot=(9, 80)))
        wal = tmp_path / f"{FILE_NAME}-wal"
        assert wal.stat().st_size > 80 * CHUNK_BYTES
        file.commit(Batch(term_and_vote=(1, None)))
        assert wal.stat().st_size <= WAL_BYTES_MAX


def test_freed_pages_are_reused(ram_dir):
    with opened_journal(ram_dir) as (file, _):
        for turn in range(20):
            first = 1 + 2000 * turn
            for at in range(first, first + 2000, 100):
                file.commit(Batch(entries=make_entries(first=at, count=100, size=100)))
            file.commit(Batch(delete_before=first + 1990))
        wal_bytes = (ram_dir / f"{FILE_NAME}-wal").stat().st_size
    # Five megabytes were written, a quarter of a megabyte at a time.
    assert (ram_dir / FILE_NAME).stat().st_size < 1_000_000
    assert wal_bytes < 6_000_000  # it is reused after the checkpoint at 4 MB


def test_every_connection_flushes_the_drive_cache(tmp_path, monkeypatch):
    """On macOS a plain fsync leaves the data in that cache, where a power cut loses it."""
    pragmas = []

    class Recording(sqlite3.Connection):
        def close(self):
            names = ("synchronous", "fullfsync")
            pragmas.append({name: read_pragma(self, name) for name in names})
            super().close()

    monkeypatch.setattr(sqlite3, "connect", functools.partial(sqlite3.connect, factory=Recording))
    with opened_journal(tmp_path / "data") as (file, _):
        file.commit(Batch(entries=make_entries(first=1, count=1)))
    assert pragmas == [{"synchronous": SYNCHRONOUS_FULL, "fullfsync": 1}] * 2  # creation and use
