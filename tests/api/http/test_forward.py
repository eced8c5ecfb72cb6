"""Followers forward requests to the leader, or serve them from their own state.

Most tests share a cluster of three real nodes, with a client of each. A forwarded request carries
`HOP_HEADER`, and a request with that header is never forwarded again. `/leader` responds with 200
only on the leader.

`ns_path` is the URL path of a new namespace. A client's `join` and `heartbeat` simulate an executor
with the incarnation `<executor>-a`. A cursor is `<cluster ID>:<revision>`.
"""

import asyncio
import contextlib
import io
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial

import pytest
import pytest_asyncio
from yarl import URL

from coordinator.api.http.forward import HOP_HEADER
from coordinator.node import Node
from tests.api.client import ApiClient, api_client, wait_for_polls, wait_until_ready
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.responses import ApiResponse
from tests.api.scraping import scrape_metrics
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


@dataclass(slots=True)
class Cluster:
    """A client of the leader, and one of each follower."""

    leader: ApiClient
    followers: list[ApiClient]


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster() -> AsyncIterator[Cluster]:
    async with running_three_nodes() as (_, clients):
        leader = await until(lambda: find_leader(*clients))
        yield Cluster(leader, [client for client in clients if client is not leader])


@contextlib.asynccontextmanager
async def running_three_nodes() -> AsyncIterator[tuple[list[Node], list[ApiClient]]]:
    async with contextlib.AsyncExitStack() as stack:
        nodes = await stack.enter_async_context(running_nodes(*cluster_settings(count=3)))
        clients = [await stack.enter_async_context(api_client(node)) for node in nodes]
        for client in clients:
            await wait_until_ready(client)
        yield nodes, clients


async def find_leader(*clients: ApiClient) -> ApiClient | None:
    """Return the client whose node is the leader, if it is among these."""
    leading = [client for client in clients if (await client.get("/leader")).status == 200]
    return leading[0] if leading else None


async def test_every_node_names_the_leader(cluster: Cluster):
    for client in (cluster.leader, *cluster.followers):
        assert (await client.get("/livez")).headers["X-Leader"] == cluster.leader.base_url
        body = (await client.get("/v1/cluster")).body
        assert body["leader_api"] == cluster.leader.base_url
        assert {node["node"] for node in body["nodes"]} == {"n1", "n2", "n3"}
        assert [node["role"] for node in body["nodes"]].count("leader") == 1
    assert [(await client.get("/leader")).status for client in cluster.followers] == [503, 503]


async def test_followers_accept_the_requests_that_only_the_leader_can_serve(cluster: Cluster):
    follower, other = cluster.followers
    ns_path = await follower.create_namespace()
    assert (await follower.heartbeat(ns_path, "e1")).status == 200
    assert (await other.heartbeat(ns_path, "e1", sequence=2)).status == 200
    assert (await other.get(f"{ns_path}/balance")).status == 200
    (executor,) = (await other.get(f"{ns_path}/executors")).body["executors"]
    assert executor["heartbeat_age_s"] is not None
    drain = await follower.post(f"{ns_path}/executors/e1/drain", {"reason": "x"})
    assert (drain.status, drain.body["by"]) == (200, "127.0.0.1")
    # The leader's errors are relayed too. An unknown incarnation counts as expired.
    closed = await follower.heartbeat(ns_path, "e1", sequence=3, incarnation="other", joining=False)
    assert (closed.reason, closed.body["cause"]) == ("incarnation_closed", "expired")


async def test_a_forwarded_request_keeps_its_request_id_idempotency_key_and_if_match(
    cluster: Cluster,
):
    follower = cluster.followers[0]
    ns_path = await follower.create_namespace()
    response = await follower.post(f"{ns_path}/hosts/h/drain", **{"X-Request-Id": "kept-1"})
    assert response.headers["X-Request-Id"] == "kept-1"

    # A retry with the key refers to the first drain, even after that has ended. Had the key been
    # lost, the last request would start a new drain.
    key = {"Idempotency-Key": f"forwarded {ns_path}"}
    first = await follower.post(f"{ns_path}/hosts/h2/drain", **key)
    repeated = await cluster.leader.post(f"{ns_path}/hosts/h2/drain", **key)
    assert first.body["id"] == repeated.body["id"]
    await cluster.leader.post(f"{ns_path}/hosts/h2/undrain")
    after_undrain = await follower.post(f"{ns_path}/hosts/h2/drain", **key)
    assert after_undrain.reason == "drain_not_found"

    # The ETag is the policy version, which is 1 here and 2 after the next change.
    late = await follower.request(
        "PATCH", ns_path, {"policy": {"drain_in_flight": 9}}, headers={"If-Match": '"7"'}
    )
    assert late.reason == "precondition_failed"
    tagged = await follower.request("PATCH", ns_path, {"policy": {"drain_in_flight": 9}})
    assert tagged.headers["ETag"] == '"2"'


async def test_a_follower_serves_lookups_from_its_own_state(cluster: Cluster):
    follower = cluster.followers[0]
    ns_path = await follower.create_namespace()
    await follower.join(ns_path, "e1")
    created = await follower.look_up_owner(ns_path, "a%2Fb")
    assert (created["key"], created["executor"]) == ("a/b", "e1")

    async def is_served_locally() -> bool:
        """Look up with the hop header, so that only the follower's own state can respond."""
        response = await follower.get(f"{ns_path}/shards/a%2Fb/owner", **{HOP_HEADER: "n9"})
        return response.status == 200 and float(response.headers["X-Leader-Contact-Seconds"]) < 5

    await until(is_served_locally)


async def test_a_request_line_with_an_absolute_url_is_forwarded(cluster: Cluster):
    follower = cluster.followers[0]
    ns_path = await follower.create_namespace()
    url = URL(follower.base_url)
    reader, writer = await asyncio.open_connection(url.host, url.port)
    writer.write(
        f"GET {follower.base_url}{ns_path}/balance HTTP/1.1\r\nHost: {url.authority}\r\n"
        "Connection: close\r\n\r\n".encode()
    )
    async with asyncio.timeout(10):
        response = await reader.read()
    writer.close()
    assert response.startswith(b"HTTP/1.1 200 "), response[:300]


def revision_of(cursor: str) -> int:
    return int(cursor.rpartition(":")[2])


async def test_follower_never_serves_state_older_than_the_cursor(cluster: Cluster):
    follower = cluster.followers[0]
    ns_path = await cluster.leader.create_namespace()
    await cluster.leader.join(ns_path, "e1")
    # Each repetition is a chance to reach the follower before it has applied the new shard.
    for number in range(20):
        key = f"k{number}"
        cursor = (await cluster.leader.look_up_owner(ns_path, key))["cursor"]
        path = f"{ns_path}/executors/e1/assignments?incarnation=e1-a&after={cursor}"
        response = await follower.get(path)
        # The follower reports either no change since the cursor (304), or a later state.
        assert response.status in {200, 304}
        served_cursor = cursor if response.status == 304 else response.body["cursor"]
        assert revision_of(served_cursor) >= revision_of(cursor)


@pytest.mark.usefixtures("short_catch_up_wait")
async def test_a_follower_forwards_a_poll_far_ahead_of_its_state(cluster: Cluster):
    follower = cluster.followers[0]
    ns_path = await cluster.leader.create_namespace()
    cluster_id = (await cluster.leader.get(ns_path)).headers["X-Cluster-Id"]
    response = await follower.get(f"{ns_path}/routing?after={cluster_id}:{2**50}")
    # The cursor is ahead of the leader too. Its metrics show that it received the poll.
    assert (response.status, response.reason) == (503, "recovering")
    metrics = await scrape_metrics(cluster.leader)
    route = "/v1/namespaces/{namespace}/routing"
    assert metrics.value("http_requests_total", route=route, code="503") >= 1


async def test_a_follower_poll_sees_the_leaders_commits(cluster: Cluster):
    follower = cluster.followers[0]
    ns_path = await cluster.leader.create_namespace()
    await cluster.leader.join(ns_path, "e1")
    cursor = (await follower.get(f"{ns_path}/routing?consistency=linearizable")).body["cursor"]
    poll = asyncio.ensure_future(follower.get(f"{ns_path}/routing?after={cursor}&wait=20s"))
    owner = await cluster.leader.look_up_owner(ns_path, "a")
    delta = (await poll).body
    while "a" not in delta["owners"]:  # an earlier delta may show the shard before its assignment
        delta = (await follower.get(f"{ns_path}/routing?after={delta['cursor']}&wait=20s")).body
    assert delta["owners"]["a"] == ["e1", owner["epoch"]]


async def test_events_are_the_same_on_every_node_and_a_follower_wakes_its_polls(
    cluster: Cluster,
):
    follower = cluster.followers[0]
    ns_path = await cluster.leader.create_namespace()
    await cluster.leader.join(ns_path, "e1", "e2")
    pages = [
        (await client.get(f"{ns_path}/events?consistency=linearizable")).body
        for client in (cluster.leader, *cluster.followers)
    ]
    assert pages[0] == pages[1] == pages[2]
    cursor = pages[0]["cursor"]
    poll = asyncio.ensure_future(follower.get(f"{ns_path}/events?after={cursor}&wait=20s"))
    await wait_for_polls(follower, count=1)
    response = await follower.post(f"{ns_path}/executors/e1/cordon", {"reason": "noisy"})
    assert response.status == 200
    (event,) = (await poll).body["events"]
    assert (event["kind"], event["executor"], event["by"]) == ("cordon_started", "e1", "127.0.0.1")


async def test_a_request_is_forwarded_once_only(cluster: Cluster):
    ns_path = await cluster.leader.create_namespace()
    response = await cluster.followers[0].post(f"{ns_path}/hosts/h/drain", **{HOP_HEADER: "n9"})
    assert (response.status, response.reason) == (503, "no_leader")
    assert response.body["leader"] == cluster.leader.base_url


async def test_a_large_response_is_forwarded_intact(cluster: Cluster):
    follower = cluster.followers[0]
    ns_path = await cluster.leader.create_namespace()
    await cluster.leader.join(ns_path, "e1")
    keys = [f"{number:0200d}" for number in range(3000)]
    assert (await follower.post(f"{ns_path}/shards", {"keys": keys})).status == 201
    await cluster.leader.get_until(f"{ns_path}/routing", lambda table: len(table["owners"]) == 3000)
    direct = await cluster.leader.get(f"{ns_path}/routing?consistency=linearizable")
    forwarded = await follower.get(f"{ns_path}/routing?consistency=linearizable")
    # 3,000 keys of 200 bytes each.
    assert len(direct.raw) > 600_000
    assert forwarded.raw == direct.raw
    assert forwarded.headers["X-Leader"] == cluster.leader.base_url


async def test_a_large_request_body_is_forwarded_intact(cluster: Cluster):
    follower = cluster.followers[0]
    ns_path = await cluster.leader.create_namespace()
    # A heartbeat that is padded with 4 MiB of spaces.
    body = b'{"incarnation":"a","sequence":1,"joining":true,"zone":"z"' + b" " * (4 << 20) + b"}"
    async with follower.session.post(
        f"{follower.base_url}{ns_path}/executors/e1/heartbeat",
        data=io.BytesIO(body),
        headers={"Content-Type": "application/json"},
    ) as response:
        assert response.status == 200, await response.read()
    assert (await follower.get(f"{ns_path}/executors/e1")).body["zone"] == "z"


async def test_leadership_is_handed_over_and_back(cluster: Cluster):
    ns_path = await cluster.leader.create_namespace()
    await cluster.leader.join(ns_path, "e1")
    owner = await cluster.leader.look_up_owner(ns_path, "a")
    old_leader_name = (await cluster.leader.get("/v1/cluster")).body["node"]
    follower = cluster.followers[0]
    follower_name = (await follower.get("/v1/cluster")).body["node"]
    preview = await follower.post(
        "/v1/cluster/transfer-leadership?dry_run=true", {"to": follower_name}
    )
    assert preview.body["dry_run"]
    moved = await follower.post("/v1/cluster/transfer-leadership", {"to": follower_name})
    assert moved.status == 200, moved.raw
    assert moved.body["leader"] == follower_name
    await until(lambda: find_leader(follower))

    # The roles are now swapped. The shard keeps its epoch, and the old leader forwards heartbeats.
    assert (await follower.look_up_owner(ns_path, "a"))["epoch"] == owner["epoch"]
    assert (await cluster.leader.heartbeat(ns_path, "e1", sequence=2)).status == 200

    await follower.post("/v1/cluster/transfer-leadership", {"to": old_leader_name})
    await until(lambda: find_leader(cluster.leader))
    unknown = await follower.post("/v1/cluster/transfer-leadership", {"to": "n9"})
    assert unknown.invalid_field == "to"


async def test_leader_requests_fail_without_a_quorum():
    (first, *_) = cluster_settings(count=3)
    async with running_nodes(first) as (node,), api_client(node) as client:
        assert (await client.get("/livez")).status == 200
        readiness = await client.get("/readyz?verbose")
        assert readiness.status == 503
        assert b"[-] leader known" in readiness.raw
        for pending_request in (
            client.request("PUT", "/v1/namespaces/n", {"kind": "open"}),
            client.heartbeat("/v1/namespaces/n", "e1"),
            client.get("/v1/namespaces/n/balance"),
            client.get("/v1/namespaces?consistency=linearizable"),
        ):
            response = await pending_request
            assert (response.status, response.reason) == (503, "no_leader")
            assert response.headers["Retry-After"] == "1"

        # Local reads fail too, because this node has never received any state.
        for path in (
            "/v1/namespaces",
            "/v1/namespaces/n/routing",
            "/v1/namespaces/n/shards/a/owner",
        ):
            assert (await client.get(path)).reason == "recovering"
        body = (await client.get("/v1/cluster")).body
        assert (body["cluster_id"], body["has_quorum"]) == (None, False)


async def test_remaining_nodes_serve_after_the_leader_is_lost():
    async with running_three_nodes() as (nodes, clients):
        leader = await until(lambda: find_leader(*clients))
        ns_path = await leader.create_namespace()
        await leader.join(ns_path, "e1")
        owner = await leader.look_up_owner(ns_path, "a")
        survivors = [client for client in clients if client is not leader]
        stopping = asyncio.ensure_future(nodes[clients.index(leader)].stop())
        while (new_leader := await find_leader(*survivors)) is None:
            # During the election, the remaining nodes serve reads from their own state.
            for client in survivors:
                (executor,) = (await client.get(f"{ns_path}/executors")).body["executors"]
                assert executor["shards"] == 1
                assert (await client.get(f"{ns_path}/shards/a")).body["executor"] == "e1"
                assert (await client.get(f"{ns_path}/shards/b")).reason == "shard_not_found"
        await stopping
        for client in survivors:
            assert (await client.look_up_owner(ns_path, "a"))["epoch"] == owner["epoch"]
            response = await until(partial(heartbeat_if_accepted, client, ns_path))
            assert response.headers["X-Leader"] == new_leader.base_url


async def heartbeat_if_accepted(client: ApiClient, ns_path: str) -> ApiResponse | None:
    response = await client.heartbeat(ns_path, "e1", sequence=2)
    return response if response.status == 200 else None
