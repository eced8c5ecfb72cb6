"""Fixtures of the tests of the operator routes."""

from collections.abc import AsyncIterator

import pytest

from tests.api.admin.upgrading_cluster import UpgradingCluster


@pytest.fixture
async def cluster() -> AsyncIterator[UpgradingCluster]:
    """A cluster whose nodes the test starts, and this fixture stops."""
    cluster = UpgradingCluster()
    yield cluster
    await cluster.stop_all()
