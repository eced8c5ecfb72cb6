"""`SqlFence` on SQLite: its arguments, and the behaviour that needs no database server.

The fence stores each shard's highest epoch in a table. `admit`, called inside the writer's
transaction, raises `FencedOut` for a lower epoch. A `token` stands for the owner of a shard, by
default "a". `FencingStore` is a test helper that logs the writes that pass its fence or are
refused.
"""

import contextlib
import sqlite3
import threading

import pytest

from shard_coordinator import FencedOut
from shard_coordinator.fencing import SqlFence
from tests.client.fencing.examples import run_example, token
from tests.fencing_store import FencingStore


@pytest.fixture
def database(tmp_path):
    connection = sqlite3.connect(tmp_path / "data.sqlite")
    connection.execute(SqlFence().schema)
    yield connection
    connection.close()


def test_lower_epochs_are_rejected(database):
    fence, cursor = SqlFence(), database.cursor()
    for epoch in (5, 5, 7, 7):
        fence.admit(cursor, token(epoch))
    fence.admit(cursor, token(epoch=1, key="b"))  # each shard has its own epoch
    with pytest.raises(FencedOut) as rejected:
        fence.admit(cursor, token(epoch=6))
    assert rejected.value.highest == 7


def test_a_rejected_transaction_can_be_rolled_back(database):
    fence, cursor = SqlFence(), database.cursor()
    fence.admit(cursor, token(epoch=7))
    database.execute("CREATE TABLE data (value)")
    database.commit()
    cursor.execute("BEGIN")
    cursor.execute("INSERT INTO data VALUES (1)")
    with pytest.raises(FencedOut):
        fence.admit(cursor, token(epoch=6))
    cursor.execute("ROLLBACK")
    assert database.execute("SELECT * FROM data").fetchall() == []


def test_rollback_discards_the_epoch(database):
    fence, cursor = SqlFence(), database.cursor()
    fence.admit(cursor, token(epoch=5))
    database.commit()
    cursor.execute("BEGIN")
    fence.admit(cursor, token(epoch=9))
    cursor.execute("ROLLBACK")
    fence.admit(cursor, token(epoch=6))  # would raise if epoch 9 had been kept


class OtherDialect:
    """Makes a SQLite cursor behave like that of another database.

    Placeholders are `%s`, and an UPDATE that writes the existing value has a `rowcount` of 0.
    """

    def __init__(self, cursor):
        self._cursor = cursor
        self.rowcount = -1
        self.statements = []

    def execute(self, statement, arguments=()):
        self.statements.append(statement)
        if statement.startswith("UPDATE"):
            statement += " AND epoch <> %s"
            new_epoch = arguments[0]
            arguments = (*arguments, new_epoch)
        self._cursor.execute(statement.replace("%s", "?"), arguments)
        self.rowcount = self._cursor.rowcount

    def fetchone(self):
        return self._cursor.fetchone()


def test_custom_placeholders_inserts_and_row_counts(database):
    fence = SqlFence(
        "pyformat", table="main.shard_fence", insert_verb="INSERT OR IGNORE", insert_clause=""
    )
    cursor = OtherDialect(database.cursor())
    for epoch in (5, 5, 7, 7):
        fence.admit(cursor, token(epoch))
    with pytest.raises(FencedOut):
        fence.admit(cursor, token(epoch=6))
    assert not any("?" in statement for statement in cursor.statements)


@pytest.mark.parametrize("table", ["", "a b", "a;b", "a.b.c", "1a", "a--", 'a"'])
def test_invalid_table_names_are_rejected(table):
    with pytest.raises(ValueError, match="table"):
        SqlFence(table=table)


def test_unknown_paramstyle_is_rejected():
    with pytest.raises(ValueError, match="numeric"):
        SqlFence("numeric")


def test_concurrent_writers_never_lower_the_epoch(tmp_path):
    path = tmp_path / "race.sqlite"

    def write_until_fenced_out(epoch):
        with FencingStore(path) as own_store, contextlib.suppress(FencedOut):
            for _ in range(20):
                own_store.write(token(epoch), f"writer-{epoch}")

    with FencingStore(path) as store:
        threads = [
            threading.Thread(target=write_until_fenced_out, args=(epoch,)) for epoch in range(1, 7)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(30)
        assert store.violations() == []
        assert store.accepted_writes()[-1].epoch == 6
        assert all(write.highest > write.epoch for write in store.refused_writes())


def test_the_test_store_detects_unfenced_writes(tmp_path):
    with FencingStore(tmp_path / "open.sqlite") as store:
        store._fence.admit = lambda *_: None  # disable the fence
        for epoch, writer in ((5, "x"), (7, "y"), (6, "x"), (6, "y")):
            store.write(token(epoch), writer)
        # Epoch 6 is written after epoch 7, and then by a second writer.
        kinds = [violation.partition(":")[0] for violation in store.violations()]
        assert kinds == ["epoch falls", "two writers"]


def test_a_row_can_store_its_own_epoch(database):
    database.execute("CREATE TABLE rooms (shard PRIMARY KEY, state, epoch)")
    database.execute("INSERT INTO rooms VALUES ('a', '', 0)")
    # The "conditional" block of docs/fencing.md updates a row only if its epoch is not higher.
    save_row = run_example("conditional")["save_row"]
    save_row(database, token(epoch=5), "one")
    save_row(database, token(epoch=7), "two")
    with pytest.raises(LookupError):
        save_row(database, token(epoch=6), "late")
    assert database.execute("SELECT state, epoch FROM rooms").fetchall() == [("two", 7)]


def test_a_connection_in_place_of_a_cursor_is_explained(database):
    with pytest.raises(TypeError, match=r"connection\.cursor"):
        SqlFence().admit(database, token(epoch=5))


def test_an_error_during_the_transaction_check_is_not_reported_as_autocommit(database):
    # If the driver cannot tell whether a transaction is open, `admit` tries a SAVEPOINT. Only a
    # failure of that statement itself means autocommit; a lost connection must be raised as it is.
    class Disconnecting(OtherDialect):
        def execute(self, statement, arguments=()):
            if "SAVEPOINT" in statement:
                raise ConnectionResetError
            super().execute(statement, arguments)

    with pytest.raises(ConnectionResetError):
        SqlFence().admit(Disconnecting(database.cursor()), token(epoch=5))
