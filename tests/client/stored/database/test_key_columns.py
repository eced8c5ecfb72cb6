"""A `SqlStore` refuses a table in which different keys would share a row."""

import re

import pytest

from shard_coordinator import SqlStore
from shard_coordinator.fencing import SqlFence
from tests.client.fencing.databases import marks_for, run_on_databases
from tests.client.stored.database.sql_counters import on_all_databases, owner

SIMILAR_KEYS = ["ann", "Ann", "ann ", "ánn", "a\u0301nn", "😀", "😁"]


async def count_each_key(url):
    async with owner(url, 1) as add:
        return [await add(key) for key in SIMILAR_KEYS]


@on_all_databases
async def test_its_own_tables_keep_similar_keys_apart(url):
    assert set(await count_each_key(url)) == {1}


@pytest.mark.parametrize("column", ["state_key", "shard"])
@pytest.mark.parametrize(
    ("kind", "column_type"),
    [
        pytest.param(kind, column_type, marks=marks_for(kind))
        for kind, column_type in [
            ("sqlite", "TEXT COLLATE NOCASE"),
            ("sqlite", "TEXT COLLATE RTRIM"),
            ("postgresql", "CHAR(256)"),
            ("mariadb", "VARCHAR(256) COLLATE utf8mb4_general_ci"),  # the default of MySQL 5.7
            ("mariadb", "VARCHAR(256) COLLATE utf8mb4_bin"),  # it ignores final spaces
            ("mariadb", "VARCHAR(256) COLLATE utf8mb4_uca1400_nopad_ai_cs"),
            ("mariadb", "VARCHAR(256) CHARACTER SET latin1"),
        ]
    ],
)
async def test_a_column_that_equates_keys_is_refused(db, url, column, column_type):
    for schema in (SqlStore(url).schema, SqlFence().schema):
        db.execute(schema.replace(f" {column} VARCHAR(256)", f" {column} {column_type}"))
    try:
        result = await count_each_key(url)
    except ValueError as error:
        result = error
    assert re.search(rf"share a row, because of \w+\.{column};", str(result))


@run_on_databases("mariadb")
async def test_the_statements_in_the_error_repair_the_tables(db, url):
    for schema in (SqlStore(url).schema, SqlFence().schema):
        db.execute(schema.replace("utf8mb4_nopad_bin", "utf8mb4_general_ci"))
    db.execute("""INSERT INTO shard_state VALUES ('n', 'ann', 1, 0, '{"count": 5}')""")
    with pytest.raises(ValueError, match=r"8\.0\.17") as refusal:
        await count_each_key(url)
    for statement in re.findall(r"ALTER[^;]+", str(refusal.value)):
        db.execute(statement)
    assert await count_each_key(url) == [6, 1, 1, 1, 1, 1, 1]
