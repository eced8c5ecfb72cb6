"""A store's function does not see the context variables that an earlier call has set."""

import contextvars

import pytest

from shard_coordinator import Executor, Stored
from shard_coordinator.testing import LocalCluster

tenant = contextvars.ContextVar("tenant", default=None)


@pytest.mark.parametrize("kind", ["plain", "async"])
async def test_each_call_begins_without_the_last_tenant(kind):
    seen = []

    def plain(shard, *_):
        seen.append(tenant.get())
        tenant.set(shard.key)
        return []

    async def on_loop(shard, *_):
        return plain(shard)

    function = plain if kind == "plain" else on_loop
    store = Stored(function, function, concurrency=1)
    async with (
        LocalCluster(shard_count=3) as cluster,
        Executor(cluster.endpoints, namespace="test", state=store) as executor,
    ):
        await cluster.until(lambda: len(executor.running()) == 3)
        for key in executor.running():
            executor.state(executor.owned(key)).append("change")
        await cluster.until(lambda: len(seen) == 6)
    assert seen == [None] * 6
