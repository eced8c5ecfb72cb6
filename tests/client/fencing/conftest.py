"""Fixtures for the fencing tests: one server of each kind, and empty tables for each test.

*Fencing* makes a database reject the writes of a shard's former owner. `SqlFence` does so by
keeping each shard's highest epoch in the table `shard_fence`, and `jobs` stands for the
application's own data. Each server fixture starts a real server, and yields its port or the
arguments for connecting to it (`login`).
"""

import pytest

from shard_coordinator.fencing import SqlFence
from tests.client.fencing import servers
from tests.client.fencing.databases import Database


@pytest.fixture(scope="package")
def postgresql():
    with servers.postgresql() as login:
        yield login


@pytest.fixture(scope="package")
def mariadb():
    with servers.mariadb() as login:
        yield login


@pytest.fixture(scope="package")
def redis_port():
    with servers.redis_server() as port:
        yield port


@pytest.fixture
def db(request, kind, tmp_path):
    """A database with empty `shard_fence` and `jobs` tables.

    `kind` is the test's parameter: "sqlite", or the name of a server fixture above.
    """
    is_file = kind == "sqlite"
    login = {"database": str(tmp_path / "db")} if is_file else request.getfixturevalue(kind)
    database = Database(kind, login)
    with database.connections:
        database.execute("DROP TABLE IF EXISTS shard_fence")
        database.execute("DROP TABLE IF EXISTS jobs")
        database.execute(SqlFence().schema)
        database.execute("CREATE TABLE jobs (shard TEXT, state TEXT)")
        yield database
