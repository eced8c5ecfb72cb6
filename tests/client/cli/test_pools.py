"""Pools, set through `shardctl` and the kit, decide which real executors may run a shard.

The `shardctl` fixture runs the command against a real node, in a namespace of the test's own.
"""

import asyncio
import json

import aiohttp
import pytest

from shard_coordinator import Executor, Operator, errors, views
from shard_coordinator.cli import errors as cli_errors
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


def executor(cluster, namespace, zone, **options):
    """An executor named after its zone, whose shards each report a memory use of 29.5."""
    return Executor(
        cluster.endpoints,
        namespace=namespace,
        name=zone,
        zone=zone,
        leave_timeout_s=0.1,
        on_start=lambda shard: shard.set_memory(29.5),
        on_stop=lambda _: None,
        **options,
    )


async def test_a_shard_waits_for_an_executor_of_its_pool_and_every_view_gives_the_reason(
    shardctl, cluster, namespace
):
    assert (await shardctl("pool", "set", "eu", "--prefix", "eu/", "--zone", "eu")).status == 0
    reason = "no executor of pool 'eu' accepts shards"
    async with executor(cluster, namespace, "us") as us, Operator(cluster.endpoints) as operator:
        await shardctl("shard", "declare", "eu/1", "other")
        await until(lambda: us.owned("other"))
        assert reason in (await shardctl("pool", "list")).err
        assert reason in (await operator.shard(namespace, "eu/1")).why_no_move
        assert "belongs to pool 'eu'" in (await shardctl("shard", "move", "eu/1", "--to", "us")).err
        async with aiohttp.ClientSession() as http:
            url = f"{cluster.endpoints[0]}/v1/namespaces/{namespace}/shards/eu%2F1/owner"
            assert reason in (await (await http.get(url)).json())["detail"]
            pages = [await (await http.get(f"{node}/metrics")).text() for node in cluster.endpoints]
        assert f'shards_waiting{{namespace="{namespace}",reason="pool"}} 1' in "".join(pages)
        assert (await operator.what_if(namespace, executors=2)).unplaced == 0

        # The pool's only executor takes the shard, and cannot hand it on until the pool is deleted.
        async with executor(cluster, namespace, "eu", max_memory=50) as eu:
            await until(lambda: eu.owned("eu/1"))
            async with asyncio.timeout(20):
                while not (view := await operator.executor(namespace, "eu")).memory:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            assert (view.pool, view.memory, view.max_memory) == ("eu", 30, 50)  # rounded
            capacity = await shardctl("balance", "capacity")
            assert "does not survive the loss of its largest zone, 'eu'" in capacity.out
            drain = await operator.drain_executor(namespace, "eu", reason="test", force=True)
            assert [shard.reason for shard in drain.blocked] == ["no_room"]
            await operator.delete_pool(namespace, "eu")
            await until(lambda: us.owned("eu/1"))
            await operator.undrain_executor(namespace, "eu")
            assert (await operator.capacity(namespace)).zone_loss.unplaced == 0


async def test_pools_are_set_validated_and_deleted_one_at_a_time(shardctl, cluster, namespace):
    await shardctl("pool", "set", "a", "--shard", "k", "--label", "tier=a=1")
    assert "tier" in (await shardctl("pool", "show", "a")).out
    assert json.loads((await shardctl("pool", "show", "a", "-o", "json")).out)["labels"] == {
        "tier": "a=1"
    }
    assert (await shardctl("pool", "set", "b", "--label", "tier")).status == cli_errors.USAGE
    assert (await shardctl("pool", "delete", "b")).status == cli_errors.NOT_FOUND
    async with Operator(cluster.endpoints) as operator:
        with pytest.raises(errors.Invalid, match="'a' and 'b' both select the key 'k'"):
            await operator.set_pool(namespace, views.Pool("b", keys=("k",), zones=("z",)))
        await operator.set_pool(namespace, views.Pool("b", keys=("j",), zones=("z",)))
        assert (await shardctl("namespace", "show", namespace)).status == 0
        assert (await shardctl("pool", "delete", "a")).status == 0
        assert [view.pool for view in await operator.pools(namespace)] == ["b", "default"]
