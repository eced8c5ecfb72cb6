"""Fixtures of the tests of the operator routes."""

from collections.abc import AsyncIterator

import pytest

from tests.api.admin.upgrading_cluster import UpgradingCluster


@pytest.fixture
async def cluster() -> AsyncIterator[UpgradingCluster]:
    """Three nodes, of which the third is upgraded late. The test starts them; this stops them."""
    cluster = UpgradingCluster()
    yield cluster
    await cluster.stop_all()
