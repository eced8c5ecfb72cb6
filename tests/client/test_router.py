"""`Router`, which keeps a local routing table current by long polling.

`owner(key)` reads the local table, and `lookup(key)` asks the coordinator. `misdirected(key,
epoch)` returns the owner to try after an executor rejected a request that was routed with that
epoch. The first tests use a real node. The others use `scripted_server(...)`, a server that gives
the listed responses in order and repeats the last.

In those tests `snapshot(...)` is a response with a routing table, and `hang` keeps the next long
poll open. A *refresh* is an extra read of the table that `misdirected` makes, at most once per
`REFRESH_EVERY_S`.

`cluster` is one real node that the tests share, `namespace` is an empty open namespace of the
test's own, and `operator` is a client of that node. `callback_log.new_executor(..., "e1")` creates
an executor with the address "e1:80" on the host "host-e1". `len(router)` counts the shards that
have an owner, and `is_stale` means that the last poll failed or is overdue. A cursor is
"CLUSTER_ID:REVISION".
"""

import asyncio
import socket

import pytest
from aiohttp import web

from shard_coordinator import NotFound, Router, ShardParked, TimedOut
from shard_coordinator.hashing import shard_for
from shard_coordinator.router import REFRESH_EVERY_S
from shard_coordinator.transport import AiohttpTransport, Response, TransportFailed
from tests.client.scripted import ok, problem, scripted_server
from tests.ports import free_port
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
                assert {o.executor for o in router.owners().values()} == {"e1", "e2"}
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
        await operator.drain_shard(namespace, "a", reason="poison")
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


@pytest.mark.parametrize("fleet", [None, {"e1": "e1:80"}])
async def test_a_lookup_without_executors_ends_with_its_deadline(cluster, namespace, fleet):
    # `fallback_fleet` lets `owner` hash keys over fixed executors. `lookup` must not use it.
    async with new_router(cluster, namespace, fallback_fleet=fleet) as router:
        await router.ready(timeout_s=5)
        with pytest.raises(TimedOut, match="shard 'new' has no owner"):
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
        await operator.executor(namespace, key)
    with pytest.raises(TypeError, match=message):
        shard_for(key, 4)


async def test_lookup_and_ready_report_an_unknown_namespace(cluster):
    async with new_router(cluster, "nowhere") as router:
        with pytest.raises(NotFound):
            await router.lookup("a")
        with pytest.raises(TimedOut, match="namespace_not_found"):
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
    dead_endpoints = [f"http://127.0.0.1:{free_port()}"]
    async with Router(dead_endpoints, namespace="jobs") as router:
        assert router.is_stale
        assert router.age_s == float("inf")
        with pytest.raises(TimedOut):
            await router.ready(timeout_s=0.2)


# Misbehaving servers


def snapshot(revision, epoch, cluster="c1", kind="snapshot", moving_to=None, **headers):
    """Return a handler that responds with a whole table, in which e1 owns "a" at `epoch`."""
    body = {
        "moving": {"a": moving_to} if moving_to else {},
        "kind": kind,
        "cursor": f"{cluster}:{revision}",
        "executors": {"e1": {"address": f"at-{epoch}"}, "e2": {"address": "e2:80"}},
        "owners": {"a": ["e1", epoch]},
    }
    return ok(body, **headers)


async def hang(_):
    """A handler that keeps the request open, like a long poll without changes."""
    await asyncio.sleep(30)


async def test_the_poll_timeout_grows_with_the_table(monkeypatch):
    monkeypatch.setattr("shard_coordinator.router._REFRESH_TIMEOUT_S", 0.05)
    monkeypatch.setattr("shard_coordinator.router._TIMEOUT_PER_SHARD_S", 20.0)

    # The retry after the 503 takes 0.2 s: beyond the base timeout, within that for one shard.
    async def slow(request):
        await asyncio.sleep(0.2)
        return snapshot(revision=6, epoch=6)(request)

    async with (
        scripted_server(
            snapshot(revision=5, epoch=5), problem(503, "recovering"), slow, hang
        ) as node,
        Router([node.url], namespace="jobs") as router,
    ):
        await until(lambda: router.owner("a") and router.owner("a").epoch == 6)


async def test_an_older_table_never_replaces_a_newer_one():
    async with (
        scripted_server(snapshot(revision=5, epoch=5), snapshot(revision=4, epoch=4), hang) as node,
        Router([node.url], namespace="jobs") as router,
    ):
        await until(lambda: len(node.requests) >= 3)  # the older table has arrived
        assert router.owner("a").epoch == 5


async def test_the_table_of_a_new_cluster_replaces_the_old_one():
    async with (
        scripted_server(
            snapshot(revision=5, epoch=5), snapshot(revision=1, epoch=9, cluster="c2"), hang
        ) as node,
        Router([node.url], namespace="jobs") as router,
    ):
        await until(lambda: router.cursor and router.cursor.cluster_id == "c2")
        assert router.owner("a").epoch == 9
        await until(lambda: len(node.requests) == 3)
    # The next poll continues from the new cluster's cursor.
    assert node.requests[2].query["after"] == "c2:1"


async def test_the_router_leaves_a_node_without_a_leader():
    # This node last heard from a leader 9.5 s ago. Routers tolerate 3 s.
    cut_off = snapshot(revision=5, epoch=5, X_Leader_Contact_Seconds="9.5")
    async with (
        scripted_server(cut_off, hang) as behind,
        scripted_server(snapshot(revision=6, epoch=6), hang) as node,
        Router([behind.url, node.url], namespace="jobs") as router,
    ):
        await until(lambda: router.owner("a") and router.owner("a").epoch == 6)


async def test_a_304_from_a_leaderless_node_switches_nodes():
    def not_modified(_):
        return web.Response(status=304, headers={"X-Leader-Contact-Seconds": "9.5"})

    async with (
        scripted_server(snapshot(revision=5, epoch=5), not_modified) as behind,
        scripted_server(snapshot(revision=6, epoch=6), hang) as node,
        Router([behind.url, node.url], namespace="jobs") as router,
    ):
        await until(lambda: router.owner("a") and router.owner("a").epoch == 6)


def set_endpoints(router, *urls):
    """Replace the endpoints of a running router. Its next read goes to the first."""
    endpoints = router._connection._endpoints
    endpoints._urls, endpoints._queue = urls, list(urls)


async def test_a_misdirected_call_refreshes_the_table_once_for_all_callers():
    async with (
        scripted_server(snapshot(revision=5, epoch=5), hang) as first,
        scripted_server(snapshot(revision=6, epoch=7)) as second,
        Router([first.url], namespace="jobs") as router,
    ):
        await router.ready(timeout_s=5)
        await until(lambda: len(first.requests) == 2)  # the long poll is open
        # A refresh moves on to the next endpoint, so it goes to `second`.
        set_endpoints(router, first.url, second.url)
        owners = await asyncio.gather(*(router.misdirected("a", epoch=5) for _ in range(10)))
        assert {owner.epoch for owner in owners} == {7}
        assert len(second.requests) == 1
        # The table is newer than the rejected epoch, so no request is sent.
        assert (await router.misdirected("a", epoch=5)).epoch == 7
        assert len(second.requests) == 1


async def test_refreshes_are_rare_even_if_every_call_is_misdirected():
    async with (
        scripted_server(snapshot(revision=5, epoch=5), hang) as first,
        scripted_server(snapshot(revision=6, epoch=5)) as second,
        Router([first.url], namespace="jobs") as router,
    ):
        await router.ready(timeout_s=5)
        await until(lambda: len(first.requests) == 2)  # the long poll is open
        set_endpoints(router, second.url)
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        for _ in range(4):
            await router.misdirected("a", epoch=5)
        # Four refreshes have three pauses between them. 0.05 s allows for timer rounding.
        assert loop.time() - started_at >= 3 * REFRESH_EVERY_S - 0.05
        assert len(second.requests) == 4


async def test_misdirected_returns_the_handoff_target_without_a_request():
    async with (
        scripted_server(snapshot(revision=5, epoch=5, moving_to="e2"), hang) as node,
        Router([node.url], namespace="jobs") as router,
    ):
        await router.ready(timeout_s=5)
        await until(lambda: len(node.requests) == 2)
        owner = await router.misdirected("a", epoch=5)
        assert (owner.epoch, owner.moving_to, owner.moving_to_address) == (5, "e2", "e2:80")
        assert len(node.requests) == 2


async def test_misdirected_returns_as_soon_as_the_table_changes():
    notified = asyncio.Event()

    async def polled(request):
        await notified.wait()
        return snapshot(revision=6, epoch=7)(request)

    async with (
        scripted_server(snapshot(revision=5, epoch=5), polled, hang) as first,
        scripted_server(hang) as second,
        Router([first.url], namespace="jobs") as router,
    ):
        await router.ready(timeout_s=5)
        await until(lambda: len(first.requests) == 2)  # the long poll is open
        set_endpoints(router, first.url, second.url)
        task = asyncio.create_task(router.misdirected("a", epoch=5))
        await until(lambda: len(second.requests) == 1)  # the refresh hangs at the other node
        assert not task.done()
        notified.set()
        assert (await asyncio.wait_for(task, 1.0)).epoch == 7


async def test_a_refresh_that_fails_leaves_the_last_table():
    async with (
        scripted_server(snapshot(revision=5, epoch=5), hang, problem(503, "no_leader")) as node,
        Router([node.url], namespace="jobs") as router,
    ):
        await until(lambda: len(node.requests) == 2)
        assert (await router.misdirected("a", epoch=5)).epoch == 5


@pytest.mark.parametrize("fault", [ZeroDivisionError, asyncio.CancelledError])
async def test_an_error_in_on_change_does_not_stop_routing(fault):
    def broken():
        raise fault

    async with (
        scripted_server(snapshot(revision=5, epoch=5), snapshot(revision=6, epoch=6), hang) as node,
        Router([node.url], namespace="jobs", on_change=broken) as router,
    ):
        await until(lambda: router.owner("a") and router.owner("a").epoch == 6)


async def test_rapid_responses_are_rate_limited():
    def newer(request):
        return snapshot(revision=1_000 + len(node.requests), epoch=5)(request)

    async with scripted_server(newer) as node, Router([node.url], namespace="jobs"):
        await asyncio.sleep(0.6)
        # The limit is a burst of 8 polls and then 50 per second: about 38 in 0.6 s.
        assert len(node.requests) < 60


async def test_only_lookups_of_keys_without_an_owner_go_to_the_leader():
    owner = {"namespace": "jobs", "key": "k", "executor": "e1", "epoch": 1, "cursor": "c1:1"}
    response = ok(owner | {"address": "e1:80", "host": "h", "state": "owned"})
    async with (
        scripted_server(response) as leader,
        scripted_server(
            snapshot(revision=1, epoch=1, X_Leader=leader.url), hang, response
        ) as follower,
        Router([follower.url], namespace="jobs") as router,
    ):
        await until(lambda: len(follower.requests) == 2)
        await router.lookup("a")
        await router.lookup("new")

    def keys_looked_up_at(node):
        paths = (request.path for request in node.requests)
        return [path.split("/")[-2] for path in paths if path.endswith("/owner")]  # .../KEY/owner

    # "a" is in the table, so any node can answer. "new" must be created, which needs the leader.
    assert keys_looked_up_at(follower) == ["a"]
    assert keys_looked_up_at(leader) == ["new"]
