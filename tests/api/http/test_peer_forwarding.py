"""A follower forwards API requests over its Raft link, so it does not need the leader's API port.

In the `api_partition` fixture, that port is closed. Its `operator` (with the token `boss`) and its
`executor` are both clients of a follower, and e1 has joined the namespace at the path `ns_path`.

The fixture also has the `leader` and `follower` nodes. A node's `consensus._links` holds its
Raft connections (`up`) and a handler for each kind of message; forwarded requests arrive as
`streams` messages. `HOP_HEADER` marks a request that was already forwarded once.
"""

import asyncio
import json
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from coordinator.api import APP_CONTEXT
from coordinator.api.auth.tokens import TokenStore
from coordinator.api.http.forward import HOP_HEADER, Forwarder
from tests.api.client import api_client, wait_until_ready
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.tls import tls_cluster_settings, tls_session, wait_for_jobs_namespace
from tests.api.tokens_file import write_tokens_file
from tests.rig.nodes import make_certificates
from tests.waiting import until


@pytest.fixture
async def api_partition(tmp_path):
    """Three nodes whose leader accepts no new API connections, and a client of a follower."""
    tokens = write_tokens_file(tmp_path, boss={"role": "operator"}, executor={"role": "executor"})
    async with running_nodes(*cluster_settings(count=3, extra_toml=tokens.settings_toml)) as nodes:
        (leader,) = await until(lambda: [node for node in nodes if node.leader.is_leading])
        leader._listener._acceptor.close()
        follower = next(node for node in nodes if node is not leader)
        async with api_client(follower) as operator, api_client(follower) as executor:
            operator.session.headers.update(tokens.bearer("boss"))
            executor.session.headers.update(tokens.bearer("executor"))
            await wait_until_ready(operator)
            ns_path = await operator.create_namespace()
            await executor.join(ns_path, "e1")
            yield SimpleNamespace(
                leader=leader,
                follower=follower,
                operator=operator,
                executor=executor,
                ns_path=ns_path,
                tokens=tokens,
            )


def forbid_ordinary_forwarding(api_partition):
    """Make any forwarding on the follower's ordinary path fail."""
    if api_partition.follower._listener._fast_path is None:
        pytest.skip("needs the fast path")
    api_partition.follower.app[APP_CONTEXT].forwarder.forward = None


@pytest.mark.long
async def test_no_lease_expires_during_an_api_partition(api_partition):
    ns_path = await api_partition.operator.create_namespace(lease_ttl_s=3, heartbeat_interval_s=0.5)
    await api_partition.executor.join(ns_path, "e1")
    epoch = (await api_partition.operator.look_up_owner(ns_path, "a"))["epoch"]
    # Sixteen heartbeats take at least 4 s, which is longer than the lease.
    for sequence in range(2, 18):
        assert (await api_partition.executor.heartbeat(ns_path, "e1", sequence)).status == 200
        await asyncio.sleep(0.25)
    assert (await api_partition.operator.look_up_owner(ns_path, "a"))["epoch"] == epoch


async def test_an_action_is_authorized_and_audited_as_its_caller(api_partition):
    path = f"{api_partition.ns_path}/hosts/h/drain"
    assert (await api_partition.executor.post(path)).reason == "forbidden"
    assert (await api_partition.operator.post(path)).body["by"] == "boss"


async def test_the_leader_checks_the_token_of_a_heartbeat_itself(api_partition, monkeypatch):
    # Make every token unknown to the leader, but not to the follower.
    tokens, find = api_partition.leader.app[APP_CONTEXT].access.tokens, TokenStore.find_token
    monkeypatch.setattr(
        TokenStore, "find_token", lambda self, *args: None if self is tokens else find(self, *args)
    )
    assert (
        await api_partition.executor.heartbeat(api_partition.ns_path, "e1", sequence=2)
    ).reason == "unauthenticated"


async def test_heartbeats_and_linearizable_lookups_stay_on_the_fast_path(api_partition):
    names = [f"w{number}" for number in range(40)]
    await api_partition.executor.join(api_partition.ns_path, *names)
    owner = await api_partition.operator.look_up_owner(api_partition.ns_path, "a")
    forbid_ordinary_forwarding(api_partition)

    async def beat(name):
        body = {"incarnation": f"{name}-a", "sequence": 2, "host": "h1", "address": f"{name}:1"}
        path = f"{api_partition.ns_path}/executors/{name}/heartbeat"
        response = await api_partition.executor.post(path, body, **{"X-Request-Id": name})
        return response.status, response.headers["X-Request-Id"]

    # Each of the concurrent heartbeats gets its own response, identified by its request ID.
    assert await asyncio.gather(*map(beat, names)) == [(200, name) for name in names]
    # "%61" is "a" escaped. It takes the ordinary path, which must not forward the lookup either.
    for key in ("a", "%61"):
        reply = await api_partition.operator.get(
            f"{api_partition.ns_path}/shards/{key}/owner?consistency=linearizable"
        )
        assert reply.body["epoch"] == owner["epoch"]


async def test_a_heartbeat_that_the_fast_path_declines_gets_its_response(api_partition):
    path = f"{api_partition.ns_path}/executors/e1/heartbeat"
    # Three such heartbeats: a malformed one, one already forwarded, and one that needs a commit.
    assert (await api_partition.executor.request("POST", path, data=b"{")).reason == "invalid"
    assert (await api_partition.executor.post(path, **{HOP_HEADER: "n9"})).reason == "no_leader"
    assert (
        await api_partition.executor.heartbeat(api_partition.ns_path, "e1", sequence=2, zone="new")
    ).status == 200
    response = await api_partition.operator.get(f"{api_partition.ns_path}/executors/e1")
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
    api_partition, method, path, reason
):
    # The leader aborts the Raft link as soon as the forwarded request arrives on it.
    links = api_partition.leader.consensus._links
    receive = links.handlers["streams"]

    def break_link(peer, message):
        if path in str(message):
            links.up[peer].abort()
        else:
            receive(peer, message)

    links.handlers["streams"] = break_link
    response = await api_partition.operator.request(
        method, f"{api_partition.ns_path}/{path}", {} if method == "POST" else None
    )
    assert response.reason == reason

    # Forwarding works again once the link has reconnected.
    links.handlers["streams"] = receive

    async def is_renewed():
        return (
            await api_partition.executor.heartbeat(api_partition.ns_path, "e1", sequence=2)
        ).status == 200

    await until(is_renewed)


async def test_a_write_that_a_stopping_leader_refuses_is_safe_to_retry(api_partition):
    # The leader no longer serves forwarded requests. Unlike `outcome_unknown`, `no_leader` tells
    # the client that nothing was written.
    api_partition.leader.consensus.services.clear()
    assert (
        await api_partition.operator.post(f"{api_partition.ns_path}/hosts/h/drain")
    ).reason == "no_leader"


async def test_a_follower_that_cannot_confirm_a_read_streams_it_from_the_leader(api_partition):
    keys = [f"{number:0200d}" for number in range(3000)]
    assert (
        await api_partition.operator.post(f"{api_partition.ns_path}/shards", {"keys": keys})
    ).status == 201
    await api_partition.operator.look_up_owner(api_partition.ns_path, keys[-1])
    # Drop the leader's confirmations, so that the follower cannot serve a linearizable read.
    api_partition.follower.consensus._links.handlers["read_index_ack"] = lambda *_: None
    url = (
        f"{api_partition.operator.base_url}{api_partition.ns_path}/routing?consistency=linearizable"
    )

    async def is_complete():
        async with api_partition.operator.session.get(url) as response:
            return sorted(json.loads(await response.read())["owners"]) == keys

    await until(is_complete)
    # The leader's count of responses shows that it served the table.
    assert api_partition.leader.store.stats.responses["/v1/namespaces/{namespace}/routing", 200]


async def test_a_client_that_disconnects_frees_its_poll_on_the_leader(api_partition):
    path = f"{api_partition.ns_path}/events?consistency=linearizable"
    cursor = (await api_partition.operator.get(path)).body["cursor"]
    poll = asyncio.ensure_future(api_partition.operator.get(f"{path}&after={cursor}&wait=50s"))
    polls = api_partition.leader.app[APP_CONTEXT].polls
    await until(lambda: polls.count == 1)
    poll.cancel()
    await until(lambda: polls.count == 0)


async def test_a_tls_request_is_not_sent_over_a_plaintext_link(api_partition):
    # `streams` is the transport over the Raft link, and `is_secured` means that the API has TLS.
    assert Forwarder("n", api_partition.follower.consensus).streams is not None
    assert Forwarder("n", api_partition.follower.consensus, is_secured=True).streams is None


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
        follower, _, leader = sorted(nodes, key=lambda node: node.leader.is_leading)
        leader._listener._acceptor.close()
        url = f"{follower.settings.api_url}/v1/namespaces/jobs/hosts/h/drain"
        async with session.post(url, json={}, headers=tokens.bearer("boss")) as response:
            assert (await response.json())["by"] == "boss"
