"""Pools, set through `shardctl` and the kit, decide which real executors may run a shard.

A pool selects shards by key or prefix, and executors by zone or label. Everything else is in the
pool "default". A shard stays unassigned while no executor of its pool accepts shards.

`shardctl` runs a command line against a real node, in the test's own `namespace`, and returns its
exit `status`, stdout (`out`, `lines`, `rows` of words, `json`) and stderr (`err`). `new_executor`
creates a real executor there. `operator` is the kit's client of that node.
"""

import aiohttp
import pytest

from shard_coordinator import errors, views
from shard_coordinator.cli import errors as cli_errors
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def declare_one_shard_in_a_pool_and_one_outside(shardctl):
    """The key "eu/1" may run only in the zone "frankfurt", and "other" only elsewhere."""
    assert (await shardctl("pool set europe --prefix eu/ --zone frankfurt")).status == 0
    await shardctl("shard declare eu/1 other")


async def test_a_shard_waits_for_an_executor_of_its_pool_and_every_view_gives_the_reason(
    shardctl, new_executor, cluster, operator, namespace
):
    await declare_one_shard_in_a_pool_and_one_outside(shardctl)
    reason = "no executor of pool 'europe' accepts shards"
    async with new_executor("outsider", zone="ohio") as outsider:
        await until(lambda: outsider.owned("other"))
        assert reason in (await shardctl("pool list")).err
        assert reason in (await operator.shard(namespace, "eu/1")).why_no_move
        assert "belongs to pool 'europe'" in (await shardctl("shard move eu/1 --to outsider")).err
        async with aiohttp.ClientSession(cluster.endpoints[0]) as http:
            lookup = await http.get(f"/v1/namespaces/{namespace}/shards/eu%2F1/owner")
            assert reason in (await lookup.json())["detail"]
            metrics = await (await http.get("/metrics")).text()
            assert f'shards_waiting{{namespace="{namespace}",reason="pool"}} 1' in metrics
        # A simulation of two executors adds the second to the pool that is short of room.
        assert (await operator.what_if(namespace, executors=2)).unplaced == 0

        async with new_executor("member", zone="frankfurt") as member:
            await until(lambda: member.owned("eu/1"))


@pytest.mark.heavy
async def test_an_executors_view_shows_its_pool_its_rounded_memory_use_and_its_ceiling(
    shardctl, new_executor, operator, namespace
):
    def report_memory(shard):
        shard.set_memory(29.5)

    async def reported_memory():
        return (await operator.executor(namespace, "member")).memory

    await declare_one_shard_in_a_pool_and_one_outside(shardctl)
    async with new_executor("member", zone="frankfurt", max_memory=50, on_start=report_memory):
        assert await until(reported_memory) == 30
        view = await operator.executor(namespace, "member")
        assert (view.pool, view.max_memory) == ("europe", 50)


async def test_a_pool_depends_on_its_only_executor_until_it_is_deleted(
    shardctl, new_executor, operator, namespace
):
    await declare_one_shard_in_a_pool_and_one_outside(shardctl)
    async with (
        new_executor("outsider", zone="ohio") as outsider,
        new_executor("member", zone="frankfurt") as member,
    ):
        await until(lambda: outsider.owned("other") and member.owned("eu/1"))
        # The capacity report simulates the loss of the largest zone. Of these two equal zones it
        # takes the first by name.
        capacity = await shardctl("balance capacity")
        assert "does not survive the loss of its largest zone, 'frankfurt'" in capacity.out
        drain = await operator.drain_executor(namespace, "member", reason="test", force=True)
        assert [shard.reason for shard in drain.blocked] == ["no_room"]

        await operator.delete_pool(namespace, "europe")
        await until(lambda: outsider.owned("eu/1"))  # the drain has finished
        await operator.undrain_executor(namespace, "member")
        assert (await operator.capacity(namespace)).zone_loss.unplaced == 0


async def test_pools_are_set_validated_and_deleted_one_at_a_time(shardctl, operator, namespace):
    # Pool "a" runs the key "k" on executors with the label "tier". Its value may contain "=".
    await shardctl("pool set a --shard k --label tier=a=1")
    assert "tier" in (await shardctl("pool show a")).out
    assert (await shardctl("pool show a -o json")).json["labels"] == {"tier": "a=1"}
    # A label needs a value. The refused command creates no pool.
    assert (await shardctl("pool set b --label tier")).status == cli_errors.USAGE
    assert (await shardctl("pool delete b")).status == cli_errors.NOT_FOUND
    # Two pools may not select the same key.
    with pytest.raises(errors.Invalid, match="'a' and 'b' both select the key 'k'"):
        await operator.set_pool(namespace, views.Pool("b", keys=("k",), zones=("z",)))
    await operator.set_pool(namespace, views.Pool("b", keys=("j",), zones=("z",)))
    # The namespace can be printed with pools in its policy.
    assert (await shardctl(f"namespace show {namespace}")).status == 0
    # Deleting one pool keeps the others.
    assert (await shardctl("pool delete a")).status == 0
    assert [view.pool for view in await operator.pools(namespace)] == ["b", "default"]
