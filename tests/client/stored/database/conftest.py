"""The database servers of the fencing tests, and an empty database for each test."""

import pytest

from tests.client.fencing import conftest as fencing

postgresql, mariadb, db = fencing.postgresql, fencing.mariadb, fencing.db


@pytest.fixture
def url(db):
    """The URL of `db` for a `SqlStore`, whose tables do not exist yet."""
    for table in ("shard_state", "shard_receipt", "shard_message"):
        db.execute(f"DROP TABLE IF EXISTS {table}")
    db.execute("DROP TABLE shard_fence")
    if db.kind == "sqlite":
        return f"sqlite:///{db.login['database']}"
    options = "?ssl_disabled=true" if db.kind == "mariadb" else ""
    return "{}://{user}:{password}@{host}:{port}/fence{}".format(db.kind, options, **db.login)
