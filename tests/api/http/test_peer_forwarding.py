"""A follower forwards API requests over its Raft link, so it does not need the leader's API port.

A node's `consensus._links` holds its Raft connections (`up`) and a handler for each kind of
message; forwarded requests arrive as `streams` messages. `HOP_HEADER` marks a request that was
already forwarded once.
"""

import asyncio
import json
from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from coordinator.api.app import APP_CONTEXT
from coordinator.api.auth.tokens import TokenStore
from coordinator.api.http.forward import HOP_HEADER, Forwarder
from coordinator.node import Node
from tests.api.client import ApiClient, api_client, wait_until_ready
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.tls import tls_cluster_settings, tls_session, wait_for_jobs_namespace
from tests.api.tokens_file import write_tokens_file
from tests.rig.nodes import make_certificates
from tests.waiting import until


@dataclass
class Cluster:
    """Three nodes whose leader accepts no API connections. e1 has joined the namespace."""

    leader: Node
    follower: Node
    operator: ApiClient
    """A client of the follower with the operator's token `boss`."""
    executor: ApiClient
    """A client of the follower with an executor's token."""
    ns_path: str
    """The URL path of the namespace."""


@pytest.fixture
async def cluster(tmp_path):
    tokens = write_tokens_file(tmp_path, boss={"role": "operator"}, executor={"role": "executor"})
    async with running_nodes(*cluster_settings(count=3, extra_toml=tokens.settings_toml)) as nodes:
        (leader,) = await until(lambda: [node for node in nodes if node.leader.is_leading])
        leader._listener._acceptor.close()  # closes the leader's API port
        follower = next(node for node in nodes if node is not leader)
        async with api_client(follower) as operator, api_client(follower) as executor:
            operator.session.headers.update(tokens.bearer("boss"))
            executor.session.headers.update(tokens.bearer("executor"))
            await wait_until_ready(operator)
            ns_path = await operator.create_namespace()
            await executor.join(ns_path, "e1")
            yield Cluster(leader, follower, operator, executor, ns_path)


def break_forwarding_on_the_ordinary_path(cluster: Cluster):
    """Leave the follower only its fast path for forwarding. Skip the test if that is off."""
    if cluster.follower._listener._fast_path is None:
        pytest.skip("the fast path is off: --public-aiohttp, or an untested aiohttp release")
    cluster.follower.app[APP_CONTEXT].forwarder.forward = None  # calling it now raises an error


@pytest.mark.long
async def test_no_lease_expires_while_the_leaders_api_port_is_closed(cluster: Cluster):
    ns_path = await cluster.operator.create_namespace(lease_ttl_s=3, heartbeat_interval_s=0.5)
    await cluster.executor.join(ns_path, "e1")
    epoch = (await cluster.operator.look_up_owner(ns_path, "a"))["epoch"]
    # Sixteen heartbeats take at least 4 s, which is longer than the lease.
    for sequence in range(2, 18):
        assert (await cluster.executor.heartbeat(ns_path, "e1", sequence)).status == 200
        await asyncio.sleep(0.25)
    assert (await cluster.operator.look_up_owner(ns_path, "a"))["epoch"] == epoch


async def test_an_action_is_authorized_and_audited_as_its_caller(cluster: Cluster):
    path = f"{cluster.ns_path}/hosts/h/drain"
    assert (await cluster.executor.post(path)).reason == "forbidden"
    assert (await cluster.operator.post(path)).body["by"] == "boss"


async def test_the_leader_checks_the_token_of_a_heartbeat_itself(cluster: Cluster, monkeypatch):
    # Make every token unknown to the leader, but not to the follower.
    leaders_tokens = cluster.leader.app[APP_CONTEXT].access.tokens
    find_token = TokenStore.find_token

    def find_token_except_on_the_leader(tokens, *args):
        return None if tokens is leaders_tokens else find_token(tokens, *args)

    monkeypatch.setattr(TokenStore, "find_token", find_token_except_on_the_leader)
    response = await cluster.executor.heartbeat(cluster.ns_path, "e1", sequence=2)
    assert response.reason == "unauthenticated"


async def test_concurrent_heartbeats_are_forwarded_by_the_fast_path_alone(cluster: Cluster):
    names = [f"w{number}" for number in range(40)]
    await cluster.executor.join(cluster.ns_path, *names)
    break_forwarding_on_the_ordinary_path(cluster)

    async def heartbeat_with_request_id(name):
        # These fields repeat those that `join` sent, so that nothing has to be committed.
        body = {"incarnation": f"{name}-a", "sequence": 2, "host": "h1", "address": f"{name}:1"}
        path = f"{cluster.ns_path}/executors/{name}/heartbeat"
        response = await cluster.executor.post(path, body, **{"X-Request-Id": name})
        return response.status, response.headers["X-Request-Id"]

    # Each of the concurrent heartbeats gets its own response, identified by its request ID.
    results = await asyncio.gather(*map(heartbeat_with_request_id, names))
    assert results == [(200, name) for name in names]


async def test_a_follower_serves_a_linearizable_lookup_without_forwarding_it(cluster: Cluster):
    """The follower only has the leader confirm that its own state is current."""
    owner = await cluster.operator.look_up_owner(cluster.ns_path, "a")
    break_forwarding_on_the_ordinary_path(cluster)

    # "%61" is "a" percent-encoded, and takes the ordinary path.
    for key in ("a", "%61"):
        response = await cluster.operator.get(
            f"{cluster.ns_path}/shards/{key}/owner?consistency=linearizable"
        )
        assert response.body["epoch"] == owner["epoch"]


async def test_a_heartbeat_that_the_fast_path_declines_gets_its_response(cluster: Cluster):
    path = f"{cluster.ns_path}/executors/e1/heartbeat"
    # Three such heartbeats: a malformed one, one already forwarded, and one that needs a commit.
    assert (await cluster.executor.request("POST", path, data=b"{")).reason == "invalid"
    assert (await cluster.executor.post(path, **{HOP_HEADER: "n9"})).reason == "no_leader"
    response = await cluster.executor.heartbeat(cluster.ns_path, "e1", sequence=2, zone="new")
    assert response.status == 200
    response = await cluster.operator.get(f"{cluster.ns_path}/executors/e1")
    assert response.body["zone"] == "new"


@pytest.mark.parametrize(
    ("method", "path", "reason"),
    [
        ("POST", "executors/e1/heartbeat", "outcome_unknown"),
        ("POST", "hosts/h/drain", "outcome_unknown"),
        ("GET", "balance", "no_leader"),
    ],
)
async def test_a_link_that_breaks_after_sending_leaves_only_a_writes_outcome_unknown(
    cluster: Cluster, method, path, reason
):
    # The leader aborts the Raft link as soon as the forwarded request arrives on it.
    links = cluster.leader.consensus._links
    receive = links.handlers["streams"]

    def break_link(peer, message):
        if path in str(message):
            links.up[peer].abort()
        else:
            receive(peer, message)

    links.handlers["streams"] = break_link
    response = await cluster.operator.request(
        method, f"{cluster.ns_path}/{path}", {} if method == "POST" else None
    )
    assert response.reason == reason

    # Forwarding works again once the link has reconnected.
    links.handlers["streams"] = receive

    async def is_heartbeat_accepted():
        return (await cluster.executor.heartbeat(cluster.ns_path, "e1", sequence=2)).status == 200

    await until(is_heartbeat_accepted)


async def test_a_write_that_a_stopping_leader_refuses_is_safe_to_retry(cluster: Cluster):
    # The leader no longer serves forwarded requests. Unlike `outcome_unknown`, `no_leader` tells
    # the client that nothing was written.
    cluster.leader.consensus.services.clear()
    response = await cluster.operator.post(f"{cluster.ns_path}/hosts/h/drain")
    assert response.reason == "no_leader"


@pytest.mark.heavy
async def test_a_follower_that_cannot_confirm_a_read_streams_it_from_the_leader(cluster: Cluster):
    # These long keys make a routing table of over 600 kB.
    keys = [f"{number:0200d}" for number in range(3000)]
    response = await cluster.operator.post(f"{cluster.ns_path}/shards", {"keys": keys})
    assert response.status == 201
    await cluster.operator.look_up_owner(cluster.ns_path, keys[-1])
    # Drop the leader's confirmations, so that the follower cannot serve a linearizable read.
    cluster.follower.consensus._links.handlers["read_index_ack"] = lambda *_: None
    url = f"{cluster.operator.base_url}{cluster.ns_path}/routing?consistency=linearizable"

    async def is_complete():
        async with cluster.operator.session.get(url) as response:
            return sorted(json.loads(await response.read())["owners"]) == keys

    await until(is_complete)
    # The leader's count of responses shows that it served the table.
    assert cluster.leader.store.stats.responses["/v1/namespaces/{namespace}/routing", 200]


async def test_a_client_that_disconnects_frees_its_poll_on_the_leader(cluster: Cluster):
    # Unlike a lookup, a linearizable read of the events is always forwarded to the leader.
    path = f"{cluster.ns_path}/events?consistency=linearizable"
    cursor = (await cluster.operator.get(path)).body["cursor"]
    poll = asyncio.ensure_future(cluster.operator.get(f"{path}&after={cursor}&wait=50s"))
    polls = cluster.leader.app[APP_CONTEXT].polls
    await until(lambda: polls.count == 1)
    poll.cancel()
    await until(lambda: polls.count == 0)


async def test_a_tls_request_is_not_sent_over_a_plaintext_link(cluster: Cluster):
    # `streams` is the transport over the Raft link, and `is_secured` means that the API has TLS.
    assert Forwarder("n", cluster.follower.consensus).streams is not None
    assert Forwarder("n", cluster.follower.consensus, is_secured=True).streams is None


@pytest.mark.long
async def test_a_tls_request_is_sent_over_a_tls_link(tmp_path):
    make_certificates(tmp_path, "localhost", "n1", "n2", "n3")
    tokens = write_tokens_file(tmp_path, boss={"role": "operator"})

    def with_peer_tls(settings):
        stem = tmp_path / settings.node.name
        files = {"peer_certificate": f"{stem}.pem", "peer_key": f"{stem}.key"}
        security = replace(settings.security, peer_ca=f"{tmp_path}/ca.pem", **files)
        return replace(settings, security=security)

    settings = map(with_peer_tls, tls_cluster_settings(tmp_path, count=3))
    async with running_nodes(*settings) as nodes, tls_session(tmp_path) as session:
        await wait_for_jobs_namespace(*nodes)
        (leader,) = [node for node in nodes if node.leader.is_leading]
        follower = next(node for node in nodes if node is not leader)
        leader._listener._acceptor.close()
        url = f"{follower.settings.api_url}/v1/namespaces/jobs/hosts/h/drain"
        async with session.post(url, json={}, headers=tokens.bearer("boss")) as response:
            assert (await response.json())["by"] == "boss"
