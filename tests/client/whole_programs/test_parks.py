"""An operator can park any key, also for a time, and routers learn who has parked a key.

`LocalCluster` is a real node on virtual time, with the open namespace "test".
"""

import pytest

from shard_coordinator import NotFound, ShardParked
from shard_coordinator.testing import LocalCluster

pytestmark = pytest.mark.usefixtures("virtual_time")


async def nothing(_shard):
    pass


@pytest.fixture
async def cluster():
    """Its key "site" has run, and has ended as idle."""
    async with (
        LocalCluster(policy={"idle_shard_ttl_s": 10}) as cluster,
        cluster.executor("a", on_start=nothing, on_stop=nothing),
    ):
        async with cluster.router() as router:
            await router.lookup("site")
        await cluster.until(lambda: not cluster.owners())
        await cluster.advance(2)
        yield cluster


async def test_a_key_that_has_ended_is_parked_on_request(cluster):
    operator = cluster.operator()
    with pytest.raises(NotFound, match="--create"):
        await operator.drain_shard("test", "site", reason="complaint")
    view = await operator.drain_shard("test", "site", reason="complaint", create=True)
    assert (view.state, view.temporary, view.parked_until) == ("parked", True, None)
    await cluster.advance(60)
    async with cluster.router() as router:
        with pytest.raises(ShardParked, match="complaint"):
            await router.lookup("site")


async def test_a_park_expires_through_an_election_and_its_key_then_times_out(cluster):
    operator = cluster.operator()
    view = await operator.drain_shard("test", "site", reason="", expires_in_s=600, create=True)
    assert view.parked_until is not None
    async with cluster.router() as router:
        await cluster.elect()
        await cluster.advance(595)
        assert router.is_parked("site")
        await cluster.until(lambda: not router.is_parked("site"), within_s=6)
        assert (await router.lookup("site")).executor == "a"
        await cluster.until(lambda: not cluster.owners())
