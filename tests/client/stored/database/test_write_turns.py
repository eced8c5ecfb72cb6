"""Writers of one SQLite file take turns, and none depends on another to get its own."""

import contextlib
import itertools
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from shard_coordinator.stored.database import databases, write_turns
from shard_coordinator.stored.database.databases import connect
from shard_coordinator.stored.database.urls import find_database
from shard_coordinator.stored.database.write_turns import BusyError, WriteTurns
from tests.waiting import until

WAIT_S = 60


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setattr(databases, "CONNECT_S", WAIT_S)
    with contextlib.closing(connect(find_database(tmp_path / "db"), WAIT_S)) as connection:
        connection.execute("CREATE TABLE t (writer)")
    return tmp_path / "db"


def insert(file, writer, times=1, commit_s=0.0):
    with contextlib.closing(connect(find_database(file), WAIT_S)) as connection:
        connection._connection.create_function("sleep", 1, time.sleep)
        for _ in range(times):
            connection.execute("INSERT INTO t VALUES (coalesce(sleep(?), ?))", [commit_s, writer])


def writers(file):
    with contextlib.closing(sqlite3.connect(file)) as database:
        return [writer for (writer,) in database.execute("SELECT writer FROM t ORDER BY rowid")]


@contextlib.contextmanager
def frozen_waiter(file):
    """Have a writer that found the lock taken, and then stopped until the end of the block."""

    def attempt():
        if next(attempts) == 0:
            raise BusyError
        is_frozen.set()
        thawed.wait(WAIT_S)

    attempts, is_frozen, thawed = itertools.count(), threading.Event(), threading.Event()
    with contextlib.closing(WriteTurns(file)) as turns, ThreadPoolExecutor() as threads:
        threads.submit(turns.run, attempt, time.monotonic() + WAIT_S)
        assert is_frozen.wait(WAIT_S)
        try:
            yield
        finally:
            thawed.set()


@pytest.fixture
def lasting_notes(monkeypatch):
    """On a busy machine, a waiting writer would otherwise look frozen."""
    monkeypatch.setattr(write_turns, "_NOTE_S", WAIT_S)


@pytest.mark.usefixtures("lasting_notes")
async def test_a_writer_that_commits_again_at_once_lets_a_waiting_one_go_first(file):
    with ThreadPoolExecutor() as threads, contextlib.closing(sqlite3.connect(file)) as outside:
        outside.execute("BEGIN IMMEDIATE")
        threads.submit(insert, file, "waiting")
        notes = file.with_name("db-turns")
        await until(lambda: notes.exists() and notes.stat().st_size, WAIT_S)
        outside.rollback()
        insert(file, "eager", times=5, commit_s=0.01)
    assert writers(file) == ["waiting"] + ["eager"] * 5


@pytest.mark.usefixtures("lasting_notes")
def test_a_new_write_waits_for_a_note_until_its_deadline_and_is_then_tried(file):
    with frozen_waiter(file), contextlib.closing(WriteTurns(file)) as turns:
        deadline = time.monotonic() + 0.1
        assert turns.run(time.monotonic, deadline) >= deadline


def test_the_note_of_a_frozen_or_killed_writer_expires(file):
    with frozen_waiter(file), contextlib.closing(WriteTurns(file)) as turns:
        deadline = time.monotonic() + WAIT_S / 2
        assert turns.run(time.monotonic, deadline) < deadline


@pytest.mark.usefixtures("lasting_notes")
def test_a_writer_that_has_had_its_turn_ends_its_note(file):
    with frozen_waiter(file):
        pass
    with contextlib.closing(WriteTurns(file)) as turns:
        deadline = time.monotonic() + WAIT_S / 2
        assert turns.run(time.monotonic, deadline) < deadline


def test_a_program_that_takes_no_turns_can_write_between_busy_writers(file):
    def keep_writing(writer):
        while not is_done.is_set():
            insert(file, writer, times=5, commit_s=0.01)

    is_done = threading.Event()
    with ThreadPoolExecutor() as threads:
        busy = [threads.submit(keep_writing, writer) for writer in "abcd"]
        try:
            with contextlib.closing(sqlite3.connect(file, timeout=WAIT_S)) as outside:
                while not set("abcd") <= set(writers(file)):
                    time.sleep(0.01)
                with outside:
                    outside.execute("INSERT INTO t VALUES ('outside')")
        finally:
            is_done.set()
    assert [one.result() for one in busy] == [None] * 4
    assert "outside" in writers(file)


@pytest.mark.parametrize("notes", [b"", b"x", b"\xff" * 5000, b"\x7e" * 1024, "a folder"])
def test_writes_do_not_depend_on_the_file_of_notes(file, notes):
    path = file.with_name("db-turns")
    if isinstance(notes, bytes):
        path.write_bytes(notes)
    else:
        path.mkdir()
    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda writer: insert(file, writer, commit_s=0.05), "ab"))
    assert sorted(writers(file)) == ["a", "b"]


def test_the_file_of_notes_appears_at_the_first_wait_with_the_databases_permissions(file):
    file.chmod(0o660)
    insert(file, "alone", times=3)
    assert not file.with_name("db-turns").exists()
    with frozen_waiter(file):
        assert file.with_name("db-turns").stat().st_mode & 0o777 == 0o660
