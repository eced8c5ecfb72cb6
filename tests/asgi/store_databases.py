"""Fixtures that give web workers in other processes a database without tables."""

import contextlib
import tempfile
from unittest import mock

import pytest

from tests.client.fencing import servers as database_servers
from tests.client.fencing.databases import Database

SHARED_TEMP = tempfile.gettempdir()  # the database server cannot enter that of a test


@pytest.fixture(scope="module")
def postgresql():
    with contextlib.ExitStack() as stack:
        with mock.patch.object(tempfile, "tempdir", SHARED_TEMP):
            login = stack.enter_context(database_servers.postgresql())
        yield login


@pytest.fixture
def database(request, kind, tmp_path):
    is_file = kind == "sqlite"
    login = {"database": str(tmp_path / "db")} if is_file else request.getfixturevalue(kind)
    database = Database(kind, login)
    with database.connections:
        for table in ("shard_state", "shard_fence"):
            database.execute(f"DROP TABLE IF EXISTS {table}")
        yield database
