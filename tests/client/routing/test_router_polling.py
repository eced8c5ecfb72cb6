"""How a `Router` polls and refreshes its table when nodes are slow, behind or replaced.

`scripted_server(...)` gives the listed responses in order and repeats the last. `never_respond`
keeps a long poll open. A cursor is "CLUSTER_ID:REVISION".

`router.misdirected(key, epoch)` returns the owner to try after an executor rejected a request that
was routed with that epoch. For that it may *refresh* the table with an extra read, at most once per
`REFRESH_EVERY_S`.

A keyword such as `X_Leader` sets the response header `X-Leader`. `until` and `wait_for_epoch` fail
the test if their condition does not come true.
"""

import asyncio
from unittest.mock import Mock

import pytest
from aiohttp import web

from shard_coordinator import Router
from shard_coordinator.network.discovery import cluster_hash
from shard_coordinator.routing.router import REFRESH_EVERY_S
from tests.client.scripted import never_respond, ok, problem, scripted_server, snapshot
from tests.client.transports import FirstEndpointRng
from tests.waiting import until


async def wait_for_epoch(router, epoch):
    await until(lambda: router.owner("a") and router.owner("a").epoch == epoch)


async def test_the_timeout_for_retrying_a_failed_poll_grows_with_the_table(monkeypatch):
    # A retry may return the whole table, so its timeout is a base value plus a time per shard.
    monkeypatch.setattr("shard_coordinator.routing.router._REFRESH_TIMEOUT_S", 0.05)
    monkeypatch.setattr("shard_coordinator.routing.router._TIMEOUT_PER_SHARD_S", 20.0)

    async def slow_retry(request):
        await asyncio.sleep(0.2)  # longer than the base value alone
        return snapshot(revision=6, epoch=6)(request)

    async with (
        scripted_server(
            snapshot(revision=5, epoch=5), problem(503, "recovering"), slow_retry, never_respond
        ) as node,
        Router([node.url], namespace="jobs") as router,
    ):
        await wait_for_epoch(router, 6)


@pytest.mark.parametrize(
    ("responses", "levels"),
    [
        ([problem(503, "recovering")] * 2, ["INFO"]),
        ([problem(503, "recovering"), problem(503, "no_leader")], ["INFO", "WARNING"]),
        ([snapshot(revision=5, epoch=5), *[problem(503, "recovering")] * 2], ["WARNING"]),
    ],
)
async def test_only_the_wait_for_a_new_namespace_is_no_warning(responses, levels, caplog):
    caplog.set_level("INFO", "shard_coordinator.router")
    async with (
        scripted_server(*responses, snapshot(revision=6, epoch=6), never_respond) as node,
        Router([node.url], namespace="jobs") as router,
    ):
        await wait_for_epoch(router, 6)
    assert [r.levelname for r in caplog.records if "routing_failed" in r.message] == levels


async def test_the_delay_does_not_grow_during_the_wait_for_a_new_namespace(monkeypatch):
    backoff = Mock(return_value=0.0)
    monkeypatch.setattr("shard_coordinator.routing.router.full_jitter_s", backoff)
    waiting, outage = problem(503, "recovering", retry_after="0.01"), problem(503, "no_leader")
    responses = [waiting, waiting, outage, snapshot(revision=6, epoch=6), never_respond]
    async with scripted_server(*responses) as node, Router([node.url], namespace="jobs") as router:
        await wait_for_epoch(router, 6)
    failure_counts = [call.args[0] for call in backoff.call_args_list]
    assert failure_counts == [1, 1, 3]


async def test_an_older_table_never_replaces_a_newer_one():
    async with (
        scripted_server(
            snapshot(revision=5, epoch=5), snapshot(revision=4, epoch=4), never_respond
        ) as node,
        Router([node.url], namespace="jobs") as router,
    ):
        await until(lambda: len(node.requests) >= 3)  # the older table has arrived
        assert router.owner("a").epoch == 5


async def test_the_table_of_a_new_cluster_replaces_the_old_one():
    async with (
        scripted_server(
            snapshot(revision=5, epoch=5),
            snapshot(revision=1, epoch=9, cluster="c2"),
            never_respond,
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
    leaderless = snapshot(revision=5, epoch=5, X_Leader_Contact_Seconds="9.5")
    async with (
        scripted_server(leaderless, never_respond) as behind,
        scripted_server(snapshot(revision=6, epoch=6), never_respond) as node,
        Router([behind.url, node.url], namespace="jobs", rng=FirstEndpointRng()) as router,
    ):
        await wait_for_epoch(router, 6)


async def test_a_304_from_a_leaderless_node_switches_nodes():
    def not_modified(_):
        return web.Response(status=304, headers={"X-Leader-Contact-Seconds": "9.5"})

    async with (
        scripted_server(snapshot(revision=5, epoch=5), not_modified) as behind,
        scripted_server(snapshot(revision=6, epoch=6), never_respond) as node,
        Router([behind.url, node.url], namespace="jobs", rng=FirstEndpointRng()) as router,
    ):
        await wait_for_epoch(router, 6)


def send_refreshes_to(router, node):
    """Replace the endpoints of a running router. Its open long poll stays where it is."""
    endpoints = router._connection._endpoints
    endpoints._urls, endpoints._queue = (node.url,), [node.url]


def add_endpoint(router, node):
    """Give a running router a second node. A refresh prefers it, as the first may be behind."""
    endpoints = router._connection._endpoints
    endpoints._urls = (*endpoints._urls, node.url)
    endpoints._queue.append(node.url)


async def test_a_misdirected_call_refreshes_the_table_once_for_all_callers():
    async with (
        scripted_server(snapshot(revision=5, epoch=5), never_respond) as polled_node,
        scripted_server(snapshot(revision=6, epoch=7)) as refresh_node,
        Router([polled_node.url], namespace="jobs") as router,
    ):
        await router.ready(timeout_s=5)
        await until(lambda: len(polled_node.requests) == 2)  # the long poll is open
        add_endpoint(router, refresh_node)
        owners = await asyncio.gather(*(router.misdirected("a", epoch=5) for _ in range(10)))
        assert {owner.epoch for owner in owners} == {7}
        assert len(refresh_node.requests) == 1
        # The table is newer than the rejected epoch, so no request is sent.
        assert (await router.misdirected("a", epoch=5)).epoch == 7
        assert len(refresh_node.requests) == 1


async def test_refreshes_are_rare_even_if_every_call_is_misdirected():
    async with (
        scripted_server(snapshot(revision=5, epoch=5), never_respond) as polled_node,
        scripted_server(snapshot(revision=6, epoch=5)) as refresh_node,
        Router([polled_node.url], namespace="jobs") as router,
    ):
        await router.ready(timeout_s=5)
        await until(lambda: len(polled_node.requests) == 2)  # the long poll is open
        send_refreshes_to(router, refresh_node)
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        for _ in range(4):
            await router.misdirected("a", epoch=5)
        # Four refreshes have three pauses between them. 0.05 s allows for timer rounding.
        assert loop.time() - started_at >= 3 * REFRESH_EVERY_S - 0.05
        assert len(refresh_node.requests) == 4


async def test_misdirected_returns_the_handoff_target_without_a_request():
    async with (
        scripted_server(snapshot(revision=5, epoch=5, moving_to="e2"), never_respond) as node,
        Router([node.url], namespace="jobs") as router,
    ):
        await router.ready(timeout_s=5)
        await until(lambda: len(node.requests) == 2)
        owner = await router.misdirected("a", epoch=5)
        assert (owner.epoch, owner.moving_to, owner.moving_to_address) == (5, "e2", "e2:80")
        assert len(node.requests) == 2


async def test_misdirected_returns_as_soon_as_the_table_changes():
    release_poll = asyncio.Event()

    async def delayed_poll(request):
        await release_poll.wait()
        return snapshot(revision=6, epoch=7)(request)

    async with (
        scripted_server(snapshot(revision=5, epoch=5), delayed_poll, never_respond) as polled_node,
        scripted_server(never_respond) as refresh_node,
        Router([polled_node.url], namespace="jobs") as router,
    ):
        await router.ready(timeout_s=5)
        await until(lambda: len(polled_node.requests) == 2)  # the long poll is open
        add_endpoint(router, refresh_node)
        task = asyncio.create_task(router.misdirected("a", epoch=5))
        await until(lambda: len(refresh_node.requests) == 1)  # the refresh hangs at the other node
        assert not task.done()
        release_poll.set()
        assert (await asyncio.wait_for(task, 1.0)).epoch == 7


async def test_a_refresh_that_fails_leaves_the_last_table():
    # The three responses are for the first read, the long poll and the refresh.
    async with (
        scripted_server(
            snapshot(revision=5, epoch=5), never_respond, problem(503, "no_leader")
        ) as node,
        Router([node.url], namespace="jobs") as router,
    ):
        await until(lambda: len(node.requests) == 2)
        assert (await router.misdirected("a", epoch=5)).epoch == 5
        assert len(node.requests) >= 3  # the refresh was sent


@pytest.mark.parametrize("error_class", [ZeroDivisionError, asyncio.CancelledError])
async def test_an_error_in_on_change_does_not_stop_routing(error_class):
    def broken():
        raise error_class

    async with (
        scripted_server(
            snapshot(revision=5, epoch=5), snapshot(revision=6, epoch=6), never_respond
        ) as node,
        Router([node.url], namespace="jobs", on_change=broken) as router,
    ):
        await wait_for_epoch(router, 6)


async def test_rapid_responses_are_rate_limited():
    def newer_table(request):
        return snapshot(revision=1_000 + len(node.requests), epoch=5)(request)

    loop = asyncio.get_running_loop()
    began_at = loop.time()
    async with scripted_server(newer_table) as node, Router([node.url], namespace="jobs"):
        await until(lambda: len(node.requests) >= 40)
        # After the first read, the limit is a burst of 8 polls and then 50 per second.
        assert len(node.requests) - 1 <= 8 + 50 * (loop.time() - began_at)


async def test_only_lookups_of_keys_without_an_owner_go_to_the_leader():
    owner = {"namespace": "jobs", "key": "k", "executor": "e1", "epoch": 1, "cursor": "c1:1"}
    owner |= {"address": "e1:80", "host": "h", "state": "owned"}
    response = ok(owner, X_Cluster_Hash=cluster_hash("c1"))
    async with (
        scripted_server(response) as leader,
        scripted_server(
            snapshot(revision=1, epoch=1, X_Leader=leader.url, X_Cluster_Id="c1"),
            never_respond,
            response,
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
