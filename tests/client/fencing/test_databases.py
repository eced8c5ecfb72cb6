"""`SqlFence` rejects former owners in real databases, whatever their isolation and collation.

`admit` records a shard's epoch in the table `shard_fence`, inside the caller's transaction, and
raises `FencedOut` if a higher one is there. `db` is a database with that table and an empty table
`jobs`. A `token` stands for the owner of a shard, by default "a" in the namespace "jobs".
`MIGRATION` is the SQL in the changelog that upgrades the table of an earlier release.
"""

import threading
from concurrent.futures import ThreadPoolExecutor, wait

import psycopg
import pytest

from shard_coordinator import FencedOut
from shard_coordinator.fencing import SqlFence
from tests.client.fencing.databases import Database, WrappedCursor, run_on_databases
from tests.client.fencing.examples import MIGRATION, token

# The table as earlier releases created it. In MariaDB it treats similar keys as equal.
RELEASED_SCHEMA = (
    "CREATE TABLE IF NOT EXISTS shard_fence (namespace VARCHAR(63) NOT NULL,"
    " shard VARCHAR(256) NOT NULL, epoch BIGINT NOT NULL, PRIMARY KEY (namespace, shard))"
)
SIMILAR_KEYS = ["Acme", "acme", "acme ", "acmé", "acme\u0301", "ß", "s", "ss", "😀", "😁"]
LONGEST_KEYS = ["x" * 255 + "a", "x" * 255 + "b", "😀" * 64]


def recreate_fence_table(db: Database, schema):
    db.execute("DROP TABLE shard_fence")
    db.execute(schema)


def assert_keys_are_independent(db: Database):
    """Admit similar keys under falling epochs, which fails if two of them share a row."""
    epochs = {key: 100 - n for n, key in enumerate(SIMILAR_KEYS + LONGEST_KEYS)}
    for key, epoch in epochs.items():
        db.admit_and_commit(token(epoch, key=key))
    assert dict(db.execute("SELECT shard, epoch FROM shard_fence")) == epochs


def admit_simultaneously(db: Database, tokens):
    """The errors of one transaction per token, whose first statements all start together."""
    barrier = threading.Barrier(len(tokens), timeout=30)

    def admit(owner_token, connection):
        barrier.wait()
        db.admit_and_commit(owner_token, connection)

    with ThreadPoolExecutor(len(tokens)) as pool:
        futures = [pool.submit(admit, each, db.connect()) for each in tokens]
    return [future.exception() for future in futures if future.exception()]


@run_on_databases("postgresql", "mariadb")
@pytest.mark.parametrize("isolation", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
@pytest.mark.parametrize("row_exists", [True, False])
def test_an_old_snapshot_does_not_admit_the_previous_owner(db: Database, isolation, row_exists):
    if row_exists:
        db.admit_and_commit(token(epoch=5))
    old = db.connect().cursor()
    old.execute(f"SET TRANSACTION ISOLATION LEVEL {isolation}")
    # The first read takes the transaction's snapshot, before the successor is admitted.
    old.execute("SELECT * FROM jobs")
    db.admit_and_commit(token(epoch=7))
    # At its stricter levels, PostgreSQL itself aborts a transaction that meets a newer row.
    aborts = db.kind == "postgresql" and isolation != "READ COMMITTED"
    with pytest.raises(psycopg.errors.SerializationFailure if aborts else FencedOut):
        db.fence.admit(old, token(epoch=5))


@run_on_databases("mariadb")
@pytest.mark.parametrize(
    ("verb", "clause"), [("insert ignore", ""), ("INSERT", "ON DUPLICATE KEY UPDATE epoch = epoch")]
)
def test_mysql_insert_syntax_selects_the_locking_read(db: Database, verb, clause):
    """The cursor hides its driver, so only the INSERT syntax tells the fence that this is MySQL.

    There it must read with a lock, because a plain read would see the old snapshot's epoch.
    """
    db.admit_and_commit(token(epoch=5))
    old = WrappedCursor(db.connect().cursor())
    old.execute("SELECT * FROM jobs")
    db.admit_and_commit(token(epoch=7))
    with pytest.raises(FencedOut):
        SqlFence("format", insert_verb=verb, insert_clause=clause).admit(old, token(epoch=5))


@run_on_databases("sqlite", "postgresql", "mariadb")
@pytest.mark.parametrize("row_exists", [True, False])
def test_the_successor_waits_for_an_admitted_transaction(db: Database, row_exists):
    if row_exists:
        db.admit_and_commit(token(epoch=5))
    old = db.connect()
    db.fence.admit(old.cursor(), token(epoch=5))
    with ThreadPoolExecutor() as pool:
        successor = pool.submit(db.admit_and_commit, token(epoch=7))
        finished_early = wait([successor], 0.2).done
        old.commit()
        successor.result()
    assert not finished_early
    assert db.execute("SELECT epoch FROM shard_fence") == [(7,)]


@run_on_databases("postgresql", "mariadb")
def test_first_admits_of_different_shards_do_not_deadlock(db: Database):
    assert admit_simultaneously(db, [token(epoch=5, key=f"shard-{n}") for n in range(80)]) == []
    assert db.execute("SELECT COUNT(*) FROM shard_fence") == [(80,)]


@run_on_databases("postgresql", "mariadb")
def test_the_highest_of_simultaneous_first_admits_wins(db: Database):
    errors = admit_simultaneously(db, [token(epoch=n + 1) for n in range(20)])
    assert {type(error) for error in errors} <= {FencedOut}
    assert db.execute("SELECT epoch FROM shard_fence") == [(20,)]


@run_on_databases("sqlite", "postgresql", "mariadb")
def test_similar_keys_have_separate_rows(db: Database):
    assert_keys_are_independent(db)


@run_on_databases("mariadb")
def test_connection_character_sets_share_one_row(db: Database):
    db.admit_and_commit(token(epoch=7, key="é"))
    with pytest.raises(FencedOut):
        db.admit_and_commit(token(epoch=5, key="é"), db.connect(charset="latin1"))


@run_on_databases("mariadb")
def test_the_table_is_transactional_whatever_the_default_engine(db: Database):
    db.execute("SET default_storage_engine = MyISAM")
    recreate_fence_table(db, db.fence.schema)
    _, definition = db.execute("SHOW CREATE TABLE shard_fence")[0]
    assert "ENGINE=InnoDB" in definition


@run_on_databases("sqlite", "postgresql", "mariadb")
def test_the_table_of_an_earlier_release_keeps_working(db: Database):
    recreate_fence_table(db, RELEASED_SCHEMA)
    db.execute("INSERT INTO shard_fence VALUES ('jobs', 'é', 7)")
    # The current CREATE statement leaves the existing table and its row in place.
    db.execute(db.fence.schema)
    with pytest.raises(FencedOut):
        db.admit_and_commit(token(epoch=5, key="é"))
    db.admit_and_commit(token(epoch=8, key="é"))
    assert db.execute("SELECT epoch FROM shard_fence") == [(8,)]


@run_on_databases("mariadb")
@pytest.mark.parametrize("charset", ["latin1", "utf8mb3", "utf8mb4"])
def test_the_migration_keeps_epochs_and_separates_keys(db: Database, charset):
    recreate_fence_table(db, f"{RELEASED_SCHEMA} CHARACTER SET {charset}")
    db.admit_and_commit(token(epoch=7, key="acmé"))
    with pytest.raises(FencedOut):
        db.admit_and_commit(token(epoch=5, key="Acmé"))  # the old table takes this for the same key
    db.execute(MIGRATION)
    with pytest.raises(FencedOut):
        db.admit_and_commit(token(epoch=5, key="acmé"))
    assert_keys_are_independent(db)


@run_on_databases("postgresql", "mariadb")
def test_a_truncated_key_is_an_error(db: Database):
    with pytest.raises(ValueError, match="must fit"):
        # Both servers silently drop spaces beyond the column's 256 characters.
        db.admit_and_commit(token(epoch=5, key="x" * 256 + " "))


@run_on_databases("mariadb")
def test_a_truncated_epoch_is_an_error(db: Database):
    recreate_fence_table(db, RELEASED_SCHEMA.replace("BIGINT", "INT"))
    with pytest.raises(ValueError, match="BIGINT"):
        # Without a strict SQL mode, MariaDB silently stores the largest INT instead.
        db.admit_and_commit(token(epoch=2**50), db.connect(sql_mode=""))


@run_on_databases("postgresql")
@pytest.mark.parametrize("autocommit", [True, False])
def test_psycopg_pipeline_mode_rejects_a_lower_epoch_and_needs_a_transaction(
    db: Database, autocommit
):
    connection = db.connect(autocommit=autocommit)
    with connection.pipeline(), connection.transaction():
        db.fence.admit(connection.cursor(), token(epoch=7))
    # With autocommit, no transaction is open here, which `admit` reports as a RuntimeError.
    with pytest.raises(RuntimeError if autocommit else FencedOut), connection.pipeline():
        db.fence.admit(connection.cursor(), token(epoch=5))
