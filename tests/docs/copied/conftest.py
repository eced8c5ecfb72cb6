"""A `Site` on virtual time, with an empty PostgreSQL database."""

import contextlib
import tempfile
import types

import psycopg
import pytest

from shard_coordinator.stored.database import deletions, pool, sql, table
from shard_coordinator.testing import LocalCluster, virtual_time
from tests.client.fencing import conftest as fencing
from tests.docs.copied.site import Site

postgresql = fencing.postgresql


@pytest.fixture
async def site(postgresql, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(virtual_time, "SOCKET_PATIENCE_S", 0.0)  # the stores use threads
    with psycopg.connect(**postgresql, dbname="postgres", autocommit=True) as admin:
        admin.execute("DROP DATABASE fence WITH (FORCE)")
        admin.execute("CREATE DATABASE fence")
        async with (
            LocalCluster(time_limit_s=36_000) as cluster,
            contextlib.AsyncExitStack() as stack,
        ):
            monkeypatch.setenv("SHARDCTL_ENDPOINTS", cluster.url)
            for module in (deletions, pool, sql, table):  # their waits for writes in doubt
                monkeypatch.setattr(module, "time", types.SimpleNamespace(monotonic=cluster.now))
            yield Site(cluster, stack, admin, postgresql)
