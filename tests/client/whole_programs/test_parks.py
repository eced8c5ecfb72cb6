"""An operator can park any key, also for a time, and routers learn who has parked a key.

`LocalCluster` is a real node on virtual time, with the open namespace "test".
"""

import asyncio

import pytest

from shard_coordinator import Executor, NotFound, ShardParked
from shard_coordinator.testing import LocalCluster, freeze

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


@pytest.mark.heavy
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


async def test_a_router_tells_an_operators_park_from_an_automatic_one():
    async def run(shard):
        while True:
            with shard.in_use():
                if shard.key == "down":
                    raise ConnectionError("the site is down")
            await asyncio.sleep(1)

    async def causes(key):
        with pytest.raises(ShardParked) as caught:
            await router.lookup(key)
        return router.park_cause(key), caught.value.cause

    async with LocalCluster() as cluster:
        a, b = (Executor(cluster.endpoints, namespace="test", name=name) for name in "ab")
        a.task(run)
        b.task(run)
        async with a, b, cluster.router() as router, cluster.operator() as operator:
            await cluster.declare("ok-1", "ok-2", "ok-3", "ok-4", "blocked", "down")
            await operator.drain_shard("test", "blocked", reason="complaint")
            await cluster.until(lambda: router.is_parked("down"), within_s=900)
            # Concurrent lookups share a request, whose response has a problem for each key.
            assert await asyncio.gather(causes("blocked"), causes("down"), causes("blocked")) == [
                ("operator", "operator"),
                ("automatic", "automatic"),
                ("operator", "operator"),
            ]
            assert router.park_cause("ok-1") is None
            await operator.drain_shard("test", "down", reason="it stays down")
            await cluster.until(lambda: router.park_cause("down") == "operator", within_s=1)


async def test_a_frozen_router_has_either_cause():
    router = freeze({"a": "e1", "b": "e1"})
    router.park("a")
    router.park("b", cause="automatic")
    assert router.park_cause("a") == "operator"
    with pytest.raises(ShardParked) as caught:
        await router.lookup("b")
    assert caught.value.cause == "automatic"
