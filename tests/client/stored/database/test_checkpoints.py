"""On SQLite, no checkpoint of a `SqlStore` can overlap a commit."""

import contextlib
import functools
import sqlite3

import pytest

from shard_coordinator.stored.database.checkpoints import LOG_BYTES_MAX
from shard_coordinator.stored.database.databases import LockedError, connect
from shard_coordinator.stored.database.urls import find_database

ROW_BYTES = 300_000
INSERT = f"INSERT INTO t VALUES (zeroblob({ROW_BYTES}))"  # noqa: S608


@pytest.fixture
def file(tmp_path):
    return tmp_path / "db"


@contextlib.contextmanager
def opened(path):
    with contextlib.closing(connect(find_database(path), timeout_s=60)) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS t (data)")
        yield connection


def can_write(file):
    with contextlib.closing(sqlite3.connect(file, timeout=0)) as other:
        try:
            other.execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError:
            return False
    return True


def test_the_file_changes_only_while_nobody_can_write(file, monkeypatch):
    class Watched(sqlite3.Connection):
        def execute(self, sql, *arguments):
            size, was_open = file.stat().st_size, sql != "BEGIN IMMEDIATE" and can_write(file)
            cursor = super().execute(sql, *arguments)
            if size and file.stat().st_size != size:
                was_open_at_checkpoints.append(was_open)
            return cursor

    was_open_at_checkpoints = []
    monkeypatch.setattr(sqlite3, "connect", functools.partial(sqlite3.connect, factory=Watched))
    with opened(file) as connection:
        for _ in range(30):
            connection.execute(INSERT)
        assert set(was_open_at_checkpoints) == {False}


@pytest.mark.parametrize("is_linked", [False, True])
def test_the_log_stays_short_and_loses_nothing(file, is_linked):
    link = file.with_name("link")
    link.symlink_to(file)
    with opened(link if is_linked else file) as first, opened(file) as second:
        for connection in [first] * 20 + [first, second] * 10:
            connection.execute(INSERT)
            assert file.with_name("db-wal").stat().st_size < LOG_BYTES_MAX + 2 * ROW_BYTES
    with contextlib.closing(sqlite3.connect(file)) as database:
        assert database.execute("SELECT COUNT(*) FROM t").fetchall() == [(40,)]
        assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


def test_a_long_read_delays_no_write_and_the_log_shrinks_after_it(file):
    with opened(file) as connection, contextlib.closing(sqlite3.connect(file)) as backup:
        backup.execute("BEGIN")
        backup.execute("SELECT * FROM t").fetchall()
        for _ in range(15):
            connection.execute(INSERT)
        backup.rollback()
        connection.execute(INSERT)
        assert file.with_name("db-wal").stat().st_size <= LOG_BYTES_MAX


def test_a_checkpoint_does_not_begin_beside_another_writer(file, monkeypatch):
    monkeypatch.setattr("shard_coordinator.stored.database.databases.CONNECT_S", 1.01)
    with opened(file) as connection, contextlib.closing(sqlite3.connect(file)) as outside:
        connection.execute(f"INSERT INTO t VALUES (zeroblob({2 * LOG_BYTES_MAX}))")  # noqa: S608
        size = file.stat().st_size
        outside.execute("BEGIN IMMEDIATE")
        with pytest.raises(LockedError):
            connection.execute(INSERT)
        assert file.stat().st_size == size
