"""Each test gets a bank on the database of `--bank-on`, unless it names its own kinds."""

import contextlib
import types

import pytest

from shard_coordinator.stored.database import deletions, pool, sql, table
from shard_coordinator.testing import LocalCluster
from tests.client.once.bank import Bank
from tests.client.stored.database import conftest as databases

postgresql, mariadb, db, url = databases.postgresql, databases.mariadb, databases.db, databases.url


@pytest.fixture
def kind(pytestconfig):
    return pytestconfig.getoption("--bank-on")


@pytest.fixture
def cluster_options():
    return {}


@pytest.fixture
async def bank(db, url, cluster_options, monkeypatch):
    async with (
        LocalCluster(time_limit_s=7200, **cluster_options) as cluster,
        cluster.router() as router,
        contextlib.AsyncExitStack() as stack,
    ):
        for module in (deletions, pool, sql, table):  # their waits for writes in doubt
            monkeypatch.setattr(module, "time", types.SimpleNamespace(monotonic=cluster.now))
        yield Bank(cluster, router, stack, db, url)
