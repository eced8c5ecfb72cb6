"""Pools, set through `shardctl` and the kit, decide which real executors may run a shard.

The `shardctl` fixture runs the command against a real node, in a namespace of the test's own.

A pool selects shards by key or prefix, and executors by zone or label. Everything else is in the
pool "default". A shard stays unassigned while no executor of its pool accepts shards.
"""

import asyncio
import json

import aiohttp
import pytest

from shard_coordinator import Executor, Operator, errors, views
from shard_coordinator.cli import errors as cli_errors
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


def executor_in(cluster, namespace, zone, **options):
    """The executor "worker-ZONE", whose shards each report a memory use of 29.5."""
    return Executor(
        cluster.endpoints,
        namespace=namespace,
        name=f"worker-{zone}",
        zone=zone,
        leave_timeout_s=0.1,
        on_start=lambda shard: shard.set_memory(29.5),
        on_stop=lambda _: None,
        **options,
    )


async def test_a_shard_waits_for_an_executor_of_its_pool_and_every_view_gives_the_reason(
    shardctl, cluster, namespace
):
    # Keys that begin with "eu/" may run only in the zone "frankfurt".
    created = await shardctl("pool", "set", "europe", "--prefix", "eu/", "--zone", "frankfurt")
    assert created.status == 0
    reason = "no executor of pool 'europe' accepts shards"
    async with (
        executor_in(cluster, namespace, zone="ohio") as outsider,
        Operator(cluster.endpoints) as operator,
    ):
        # The only executor is outside the pool, so it gets "other" while "eu/1" waits.
        await shardctl("shard", "declare", "eu/1", "other")
        await until(lambda: outsider.owned("other"))
        # The pool list, the shard's view and a refused move all explain the wait.
        assert reason in (await shardctl("pool", "list")).err
        assert reason in (await operator.shard(namespace, "eu/1")).why_no_move
        refused = await shardctl("shard", "move", "eu/1", "--to", "worker-ohio")
        assert "belongs to pool 'europe'" in refused.err
        # So does an owner lookup over HTTP, and a metric counts the waiting shard.
        async with aiohttp.ClientSession() as http:
            url = f"{cluster.endpoints[0]}/v1/namespaces/{namespace}/shards/eu%2F1/owner"
            assert reason in (await (await http.get(url)).json())["detail"]
            pages = [await (await http.get(f"{node}/metrics")).text() for node in cluster.endpoints]
        assert f'shards_waiting{{namespace="{namespace}",reason="pool"}} 1' in "".join(pages)
        # A simulation with a second executor finds a place for every shard.
        assert (await operator.what_if(namespace, executors=2)).unplaced == 0

        # The pool's only executor joins, and takes the shard.
        async with executor_in(cluster, namespace, zone="frankfurt", max_memory=50) as member:
            await until(lambda: member.owned("eu/1"))
            # Its view shows the pool, the reported memory as a whole number, and the ceiling.
            async with asyncio.timeout(20):
                while True:
                    view = await operator.executor(namespace, "worker-frankfurt")
                    if view.memory:
                        break
                    await asyncio.sleep(0.05)
            assert (view.pool, view.memory, view.max_memory) == ("europe", 30, 50)
            # The capacity report simulates the loss of the largest zone. Of these two equal zones
            # it takes the first by name, which is the pool's only one.
            capacity = await shardctl("balance", "capacity")
            assert "does not survive the loss of its largest zone, 'frankfurt'" in capacity.out
            # A drain is blocked, because no other executor may run the shard.
            drain = await operator.drain_executor(
                namespace, "worker-frankfurt", reason="test", force=True
            )
            assert [shard.reason for shard in drain.blocked] == ["no_room"]
            # Deleting the pool lets the drain finish.
            await operator.delete_pool(namespace, "europe")
            await until(lambda: outsider.owned("eu/1"))
            # Without the pool, the loss of a zone leaves no shard unplaced.
            await operator.undrain_executor(namespace, "worker-frankfurt")
            assert (await operator.capacity(namespace)).zone_loss.unplaced == 0


async def test_pools_are_set_validated_and_deleted_one_at_a_time(shardctl, cluster, namespace):
    # Pool "a" runs the key "k" on executors with the label "tier". Its value may contain "=".
    await shardctl("pool", "set", "a", "--shard", "k", "--label", "tier=a=1")
    assert "tier" in (await shardctl("pool", "show", "a")).out
    assert json.loads((await shardctl("pool", "show", "a", "-o", "json")).out)["labels"] == {
        "tier": "a=1"
    }
    # A label needs a value. The refused command creates no pool.
    assert (await shardctl("pool", "set", "b", "--label", "tier")).status == cli_errors.USAGE
    assert (await shardctl("pool", "delete", "b")).status == cli_errors.NOT_FOUND
    async with Operator(cluster.endpoints) as operator:
        # Two pools may not select the same key.
        with pytest.raises(errors.Invalid, match="'a' and 'b' both select the key 'k'"):
            await operator.set_pool(namespace, views.Pool("b", keys=("k",), zones=("z",)))
        await operator.set_pool(namespace, views.Pool("b", keys=("j",), zones=("z",)))
        # The namespace can be printed with pools in its policy.
        assert (await shardctl("namespace", "show", namespace)).status == 0
        # Deleting one pool keeps the others.
        assert (await shardctl("pool", "delete", "a")).status == 0
        assert [view.pool for view in await operator.pools(namespace)] == ["b", "default"]
