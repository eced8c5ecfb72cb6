"""Each test gets a bank on the database of `--bank-on`, unless it names its own kinds."""

import contextlib

import pytest

from shard_coordinator.testing import LocalCluster
from tests.client.once.bank import Bank
from tests.client.stored.database import conftest as databases
from tests.client.stored.database.clock import follow_cluster_clock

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
        follow_cluster_clock(monkeypatch, cluster)
        yield Bank(cluster, router, stack, db, url)
