"""An application with a fenced store moves between real clusters."""

import asyncio

import pytest

from shard_coordinator import Operator
from shard_coordinator.fencing import MemoryFence, Token
from tests.client.callback_log import noop
from tests.client.cli.running import shardctl_at
from tests.client.cluster import NAMESPACE, InProcessCluster
from tests.waiting import until


@pytest.fixture
async def clusters():
    """Two clusters in the order of their founding. Each has the namespace, with the shard "a"."""
    pair = [InProcessCluster(node_count=1), InProcessCluster(node_count=1)]
    for cluster in pair:
        await cluster.start()
        async with Operator(cluster.endpoints) as operator:
            await operator.declare_shards(NAMESPACE, ["a"])
    yield pair
    for cluster in pair:
        await cluster.stop()


async def hang(_shard):
    await asyncio.Event().wait()


# An executor whose stop has hung does not deregister, so it is still listed when it comes back.
@pytest.mark.heavy
@pytest.mark.parametrize("on_stop", [noop, hang])
async def test_epochs_rise_with_every_move(clusters, callback_log, on_stop):
    older, newer = clusters
    epochs = []
    for cluster in (newer, older, newer, older):
        async with callback_log.new_executor(
            cluster.endpoints, NAMESPACE, "e1", on_stop=on_stop, leave_timeout_s=0.05
        ) as executor:
            await until(executor.running)
            epochs.append(callback_log.latest_handle("a").epoch)
    assert epochs == sorted(set(epochs))


@pytest.mark.long
async def test_a_fence_from_a_cluster_whose_clock_was_ahead_is_shown_with_its_remedy(
    clusters, callback_log, caplog
):
    cluster, fence = clusters[0], MemoryFence()
    (url,) = cluster.endpoints
    stored = cluster.nodes["n1"].store.state.next_epoch + (3600 << 20)
    fence.admit(Token(NAMESPACE, "a", stored))
    async with callback_log.new_executor([url], NAMESPACE, "e1", on_start=fence.admit) as executor:
        namespace = cluster.nodes["n1"].store.state.namespaces[NAMESPACE]
        await until(lambda: namespace.strikes.failed)
        check = await shardctl_at(url, "cluster check")
        assert check.status == 1
        assert f"'a' is fenced out: its store has epoch {stored}" in check.out
        assert "shardctl cluster raise-epoch-floor" in check.out

        remedy = f"cluster raise-epoch-floor {stored}"
        assert f"run `shardctl {remedy}`" in caplog.text
        assert (await shardctl_at(url, remedy)).status == 0
        await until(executor.running)
        assert "fenced out" not in (await shardctl_at(url, "cluster check")).out
