"""`Router`, which keeps a local routing table current by long polling, against a real node.

`owner(key)` reads the local table, and `lookup(key)` sends a request to the coordinator.
`len(router)` counts the shards that have an owner, and `is_stale` means that the last poll failed
or is overdue.

`cluster` is one real node that the tests share, `namespace` is an empty open namespace of the
test's own, and `operator` is a client of that node. `callback_log.new_executor(..., "e1")` creates
an executor with the address "e1:80" on the host "host-e1".
"""

import asyncio
import socket

import pytest

from shard_coordinator import NotFound, Router, ShardParked, TimedOut
from shard_coordinator.network.transport import AiohttpTransport, Response, TransportFailed
from shard_coordinator.wire.hashing import shard_for
from tests.client.transports import url_without_server
from tests.clock import idle_time
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


class DisconnectableTransport(AiohttpTransport):
    """The real transport. While `is_disconnected` is set, new and pending requests fail."""

    is_disconnected = False

    async def request(self, method: str, url: str, **options) -> Response:
        if self.is_disconnected:
            raise TransportFailed("not connected", was_sent=False)
        pending = asyncio.ensure_future(super().request(method, url, **options))
        try:
            while not pending.done():
                await asyncio.wait({pending}, timeout=0.02)
                if self.is_disconnected and not pending.done():
                    raise TransportFailed("disconnected during the request", was_sent=True)
            return await pending
        finally:
            pending.cancel()
            await asyncio.gather(pending, return_exceptions=True)


def new_router(cluster, namespace, **options):
    return Router(cluster.endpoints, namespace=namespace, **options)


async def test_the_table_follows_every_move(cluster, namespace, operator, callback_log):
    await operator.declare_shards(namespace, ["a", "b"])
    changes = []
    async with new_router(cluster, namespace, on_change=lambda: changes.append(1)) as router:
        await router.ready(timeout_s=5)
        assert router.is_ready
        assert router.owner("a") is None
        async with callback_log.new_executor(cluster.endpoints, namespace, "e1") as first:
            await until(lambda: len(router) == 2)
            owner = router.owner("a")
            assert (owner.executor, owner.address, owner.host) == ("e1", "e1:80", "host-e1")
            await until(lambda: owner.epoch == first.running().get("a"))
            async with callback_log.new_executor(cluster.endpoints, namespace, "e2"):
                await operator.move_shard(namespace, "a", "e2", reason="test")
                await until(lambda: router.owner("a").executor == "e2")
                assert router.owner("a").epoch > owner.epoch
                assert {route.executor for route in router.owners().values()} == {"e1", "e2"}
        await until(lambda: len(router) == 0)
        assert not router.is_stale
        assert len(changes) >= 3  # at least the assignment, the move and the executors' exit


async def test_a_parked_shard_has_no_owner_and_says_so(cluster, namespace, operator, callback_log):
    await operator.declare_shards(namespace, ["a"])
    async with (
        new_router(cluster, namespace) as router,
        callback_log.new_executor(cluster.endpoints, namespace, "e1"),
    ):
        await until(lambda: router.owner("a"))
        await operator.drain_shard(namespace, "a", reason="poison")  # parks it
        await until(lambda: router.owner("a") is None and router.is_parked("a"))
        with pytest.raises(ShardParked):
            await router.lookup("a")
        await operator.undrain_shard(namespace, "a")
        await until(lambda: router.owner("a"))


async def test_a_lookup_creates_the_shard_in_an_open_namespace(cluster, namespace, callback_log):
    async with (
        new_router(cluster, namespace) as router,
        callback_log.new_executor(cluster.endpoints, namespace, "e1"),
    ):
        owners = await asyncio.gather(*(router.lookup("new/1") for _ in range(5)))
        assert {owner.executor for owner in owners} == {"e1"}
        assert len({owner.epoch for owner in owners}) == 1
        await until(lambda: router.owner("new/1") is not None)


async def test_a_lookup_returns_the_same_owner_as_the_table(cluster, namespace, callback_log):
    async with (
        new_router(cluster, namespace) as router,
        callback_log.new_executor(cluster.endpoints, namespace, "e1", zone="eu"),
    ):
        await router.lookup("a")
        owner = await until(lambda: router.owner("a"))
        assert owner.zone == "eu"
        assert await router.lookup("a") == owner


@pytest.mark.heavy
@pytest.mark.parametrize("fallback_fleet", [None, {"e1": "e1:80"}])
async def test_a_lookup_without_executors_ends_with_its_deadline(
    cluster, namespace, fallback_fleet
):
    # `fallback_fleet` lets `owner` hash keys over fixed executors. `lookup` must not use it.
    async with new_router(cluster, namespace, fallback_fleet=fallback_fleet) as router:
        await router.ready(timeout_s=5)
        with idle_time(), pytest.raises(TimedOut, match="shard 'new' has no owner"):
            await router.lookup("new", timeout_s=1)


async def test_a_lookup_reports_a_coordinator_that_never_responds():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        async with Router([url], namespace="jobs") as router:
            with pytest.raises(TimedOut, match="no response"):
                await router.lookup("a", timeout_s=0.3)


@pytest.mark.parametrize("key", [3.0, True, None, ["a"]])
async def test_keys_and_names_of_other_types_are_rejected(cluster, namespace, operator, key):
    message = f"must be a str.*, got {type(key).__name__}"
    async with new_router(cluster, namespace) as router:
        with pytest.raises(TypeError, match=message):
            await router.lookup(key)
    with pytest.raises(TypeError, match=message):
        await operator.executor(namespace, key)  # here the value is an executor's name
    with pytest.raises(TypeError, match=message):
        shard_for(key, 4)


async def test_lookup_and_ready_report_an_unknown_namespace(cluster):
    async with new_router(cluster, "nowhere") as router:
        with pytest.raises(NotFound):
            await router.lookup("a")
        with idle_time(), pytest.raises(TimedOut, match="namespace_not_found"):
            await router.ready(timeout_s=0.3)
        assert router.is_stale


async def test_during_an_outage_the_last_table_is_served_and_marked_stale(
    cluster, namespace, operator, callback_log
):
    await operator.declare_shards(namespace, ["a"])
    transport = DisconnectableTransport()
    async with (
        new_router(cluster, namespace, transport=transport) as router,
        callback_log.new_executor(cluster.endpoints, namespace, "e1"),
    ):
        await until(lambda: router.owner("a"))
        assert not router.is_stale
        transport.is_disconnected = True
        await until(lambda: router.is_stale)
        assert router.owner("a").executor == "e1"
        transport.is_disconnected = False
        await until(lambda: not router.is_stale)


async def test_the_table_is_empty_and_stale_before_the_first_response():
    dead_endpoints = [url_without_server()]
    async with Router(dead_endpoints, namespace="jobs") as router:
        assert router.is_stale
        assert router.age_s == float("inf")
        with pytest.raises(TimedOut):
            await router.ready(timeout_s=0.2)
