import contextlib

import pytest

from shard_coordinator.testing import LocalCluster
from tests.client.calls.fleet import Fleet


@pytest.fixture
async def fleet():
    async with (
        LocalCluster(time_limit_s=7200) as cluster,
        cluster.router() as router,
        contextlib.AsyncExitStack() as stack,
    ):
        yield Fleet(cluster, router, stack)
