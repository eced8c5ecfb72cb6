"""Records the tables that a release's `SqlStore` creates and fills, on each kind of database.

This runs inside an unpacked release. `test_sql_store.py` gives the tables to the current code.
"""

from pathlib import Path

from shard_coordinator import SqlStore
from shard_coordinator.fencing import SqlFence
from tests.client.handles import running_shard
from tests.compat.sql_script import EPOCH, KINDS, VALUES, database_login, empty_database
from tests.compat.typed_script import TYPED_VALUES


async def _save(store, items):
    shard = running_shard(epoch=EPOCH).shard
    async with store.open(shard):
        for key, value in items:
            async with store.use(shard, key) as stored:
                stored.value = value
                await stored.save()


async def _record_tables(database, url):
    store = SqlStore(url)
    await _save(store, [("counter", {"count": 1}), *VALUES.items()])
    for key, (options, value) in TYPED_VALUES.items():
        await _save(SqlStore(url, **options), [(key, value)])
    schemas = {"shard_fence": SqlFence().schema, "shard_state": store.schema}
    return {
        name: {"schema": schema, "rows": sorted(database.execute(f"SELECT * FROM {name}"))}  # noqa: S608 - our names
        for name, schema in schemas.items()
    }


async def record_sql():
    """Return the statement that creates each table, and its rows, by the kind of database."""
    recorded = {}
    for kind in KINDS:
        with database_login(kind, Path.cwd()) as login, empty_database(kind, login) as opened:
            recorded[kind] = await _record_tables(*opened)
    return recorded
