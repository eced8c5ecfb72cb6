"""`Router.call` takes one request to its key's owner, and `misdirected` serves a caller's own loop.

`LocalCluster` is an in-process coordinator on virtual time. The fleet's executors are "a" and "b".
"""

import asyncio

import pytest

from shard_coordinator import Misdirected, ShardParked, TimedOut
from shard_coordinator.routing.router import REFRESH_EVERY_S
from shard_coordinator.testing import LocalCluster, freeze
from tests.client.batch_fleet import batch_fleet


@pytest.fixture
async def cluster():
    async with LocalCluster() as cluster:
        yield cluster


@pytest.fixture
async def fleet(cluster):
    async with batch_fleet(cluster, "a", "b") as fleet:
        yield fleet


@pytest.fixture
async def router(cluster, fleet):  # noqa: ARG001 - the executors join first
    async with cluster.router() as router:
        await router.ready()
        yield router


@pytest.fixture
def send(fleet):
    async def send(owner):
        if owner.address in fleet.unreachable or not fleet.executors[owner.address].owned(
            owner.key
        ):
            raise Misdirected(owner.key)
        return owner.executor

    return send


async def test_a_call_creates_its_shard_and_waits_for_the_start(cluster, fleet, router, send):
    fleet.start_s["7"] = 2
    assert await router.call(7, send) == cluster.owners()["7"]


async def test_a_call_follows_a_move(cluster, fleet, router, send):
    await cluster.place({"x": "a"})
    fleet.stop_s["x"] = 3
    moving = asyncio.create_task(cluster.move("x", "b"))
    await cluster.advance(1)
    assert await router.call("x", send) == "b"
    await moving


async def test_a_call_outlasts_the_crash_of_its_owner_by_default(cluster, fleet, router, send):
    await cluster.place({"x": "a"})
    fleet.crash("a")
    assert await router.call("x", send) == "b"


async def test_a_timeout_names_the_owner(cluster, fleet, router, send):
    await cluster.place({"x": "a"})
    fleet.unreachable.add("a")
    with pytest.raises(TimedOut, match="within 2 s: its owner 'a' at 'a' is unreachable"):
        await router.call("x", send, timeout_s=2)


async def test_a_call_is_not_repeated_after_another_error(router):
    owners = []

    async def send(owner):
        owners.append(owner)
        raise ConnectionResetError

    with pytest.raises(ConnectionResetError):
        await router.call("x", send)
    assert len(owners) == 1


async def test_a_call_for_a_parked_shard_raises(cluster, router, send):
    await cluster.declare("x")
    await cluster.operator().drain_shard(cluster.namespace, "x", reason="test")
    await cluster.settle()
    with pytest.raises(ShardParked):
        await router.call("x", send)


async def test_a_frozen_router_follows_the_tests_move():
    router = freeze({"x": "a"})

    async def send(owner):
        if owner.executor == "a":
            asyncio.get_running_loop().call_soon(router.move, "x", "b")
            raise Misdirected("moved")
        return owner.executor

    assert await router.call("x", send) == "b"


@pytest.mark.heavy
async def test_one_refresh_answers_each_key_of_a_batch_once(cluster, router):
    owners = await asyncio.gather(*map(router.lookup, range(100)))
    await cluster.advance(5)
    began_at, round_count = cluster.now(), 5
    for _ in range(round_count):
        for owner in owners:
            assert await router.misdirected(owner.key, owner.epoch) == owner
    assert cluster.now() - began_at == pytest.approx((round_count - 1) * REFRESH_EVERY_S, abs=0.05)


@pytest.mark.parametrize("send_s", [0, 0.001])
async def test_concurrent_loops_each_make_one_attempt_for_a_refresh(cluster, router, send_s):
    async def seconds_for_attempts(owner):
        began_at = cluster.now()
        for _ in range(20):
            await asyncio.sleep(send_s)
            await router.misdirected(owner.key, owner.epoch)
        return cluster.now() - began_at

    owners = await asyncio.gather(*map(router.lookup, range(5)))
    await cluster.advance(5)
    assert min(await asyncio.gather(*map(seconds_for_attempts, owners))) > 17 * REFRESH_EVERY_S


async def test_an_old_refresh_answers_no_key(cluster, router):
    first, second = await asyncio.gather(*map(router.lookup, "xy"))
    await cluster.advance(5)
    await router.misdirected(first.key, first.epoch)
    await cluster.advance(2 * REFRESH_EVERY_S)
    await router.misdirected(second.key, second.epoch)
    assert router.age_s < REFRESH_EVERY_S
