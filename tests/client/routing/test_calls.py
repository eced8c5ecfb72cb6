"""`Router.call` takes one request to its key's owner, and `misdirected` serves a caller's own loop.

`LocalCluster` is an in-process coordinator on virtual time. The fleet's executors are "a" and "b".
"""

import asyncio
import contextlib

import pytest

from shard_coordinator import Misdirected, ShardParked, Switchboard, TimedOut, Unreachable
from shard_coordinator.network.transport import Response, TransportFailed
from shard_coordinator.routing.attempts import SHORT_OUTAGE_S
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


class FailingLookups:
    """A transport whose lookups fail while `fault` is set. The router's polls still succeed."""

    def __init__(self, cluster, fault):
        self.inner, self.fault = cluster.transport(), fault
        self.close = self.inner.close

    async def request(self, method, url, **options):
        if self.fault is None or not url.endswith(("/owner", "/owners")):
            return await self.inner.request(method, url, **options)
        if self.fault == "silence":
            await asyncio.sleep(options["timeout_s"])
            raise TransportFailed("no response", was_sent=True, has_timed_out=True)
        return Response(self.fault, {"server": "proxy"}, b"")


@pytest.mark.heavy
@pytest.mark.parametrize("fault", ["down", "election", "silence", 502, 404, 200, 429])
async def test_calls_for_new_keys_outlast_a_short_outage(cluster, send, fault):
    is_of_nodes = fault in {"down", "election"}
    transport = FailingLookups(cluster, None if is_of_nodes else fault)
    async with cluster.router(transport=transport) as router:
        await router.ready()
        if fault == "down":
            cluster.down()
        calls = asyncio.gather(*(router.call(key, send) for key in range(25)))
        await (cluster.elect(2) if fault == "election" else asyncio.sleep(2))
        transport.fault = None
        if fault == "down":
            cluster.up()
        assert await calls == [cluster.owners()[str(key)] for key in range(25)]


async def test_calls_for_new_keys_fail_at_once_in_a_long_outage(cluster, router, send):
    async def seconds_to_fail(key):
        began_at = cluster.now()
        with pytest.raises(Unreachable):
            await router.call(key, send)
        return cluster.now() - began_at

    cluster.down()
    await cluster.advance(SHORT_OUTAGE_S + 1)
    waits_s = sorted(await asyncio.gather(*map(seconds_to_fail, range(40))))
    cluster.up()
    assert waits_s[20] < 0.1  # a few get the retries of the connection's budget


async def test_calls_wait_until_a_new_namespace_assigns_shards(cluster):
    async def send(owner):
        return owner.executor

    async def open_state(_shard):
        yield

    await cluster.operator().create_namespace("new")
    executor = cluster.executor("first", namespace="new", state=open_state)
    async with executor, cluster.router(namespace="new") as router:
        began_at = cluster.now()
        assert set(await asyncio.gather(*(router.call(key, send) for key in range(40)))) == {
            "first"
        }
        assert cluster.now() - began_at > SHORT_OUTAGE_S


async def test_a_call_does_not_wait_long_for_lookups_that_a_proxy_refuses(cluster, send):
    async with cluster.router(transport=FailingLookups(cluster, 404)) as router:
        began_at = cluster.now()
        calls = (router.call(key, send, timeout_s=60) for key in range(20))
        failures = await asyncio.gather(*calls, return_exceptions=True)
        assert {type(failure) for failure in failures} == {Unreachable}
        assert cluster.now() - began_at < 30


@pytest.mark.parametrize("way", ["call", "call_many", "switchboard", "switchboard_many"])
async def test_a_key_that_is_routed_by_hashing_is_created(cluster, fleet, send, way):
    async def here(*_):
        pass

    async with cluster.router(fallback_fleet={"a": "a", "b": "b"}) as router:
        await router.ready()
        switchboard, keys = Switchboard(fleet.executors["a"], router), dict.fromkeys("uvwxyz")
        assert {router.owner(key).executor for key in keys} == {"a", "b"}
        match way:
            case "call":
                await asyncio.gather(*(router.call(key, send) for key in keys))
            case "switchboard":
                await asyncio.gather(*(switchboard.call(key, here, send) for key in keys))
            case "call_many":
                assert (await router.call_many(keys, fleet.send)).delivered == keys.keys()
            case _:
                result = await switchboard.call_many(keys, here, fleet.send)
                assert result.delivered == keys.keys()
    assert cluster.owners().keys() == keys.keys()


@pytest.mark.parametrize("has_canary", [False, True])
async def test_a_process_without_a_coordinator_may_restart_and_gets_no_shard(cluster, has_canary):
    async def send(owner):
        assert owner.executor == "old"
        if cluster.now() < back_at:
            raise Misdirected("connection refused")

    async def note(shard):
        started.add(shard.key)

    started = set()
    async with contextlib.AsyncExitStack() as stack:
        if has_canary:
            canary = cluster.executor("canary", keys=["c"], on_start=note, on_stop=note)
            await stack.enter_async_context(canary)
            await cluster.until(lambda: started)
        router = cluster.router(fallback_fleet={"canary": "canary", "old": "old"})
        await stack.enter_async_context(router)
        await router.ready()
        key = next(key for key in "uvwxyz" if router.owner(key).executor == "old")
        back_at = cluster.now() + 2
        await router.call(key, send, timeout_s=3)
        shards = {shard.key async for shard in cluster.operator().shards(cluster.namespace)}
    assert shards == started == ({"c"} if has_canary else set())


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
