"""A `Site` on virtual time, with an empty PostgreSQL database."""

import contextlib
import tempfile

import psycopg
import pytest

from shard_coordinator.testing import LocalCluster, virtual_time
from tests.client.fencing import conftest as fencing
from tests.client.stored.database.clock import follow_cluster_clock
from tests.docs.copied.site import Site

postgresql, redis_port = fencing.postgresql, fencing.redis_port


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
            follow_cluster_clock(monkeypatch, cluster)
            yield Site(cluster, stack, admin, postgresql)
