"""A `SqlStore` on SQLite for the tests of values."""

import contextlib
import sqlite3

import pytest

from shard_coordinator import SqlStore
from tests.client.handles import running_shard


@pytest.fixture
def used(tmp_path):
    """Return a function that uses the key "k" in a new store. Its `sql` runs a statement."""

    @contextlib.asynccontextmanager
    async def use(*, allow_unreadable=False, **options):
        store, shard = SqlStore(tmp_path / "db", timeout_s=120, **options), running_shard().shard
        async with (
            store.open(shard),
            store.use(shard, "k", allow_unreadable=allow_unreadable) as stored,
        ):
            yield stored

    def sql(statement):
        with contextlib.closing(sqlite3.connect(tmp_path / "db")) as database, database:
            return database.execute(statement).fetchall()

    use.sql = sql
    return use
