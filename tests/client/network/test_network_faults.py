"""The kit with frozen nodes, unreachable leader addresses and errors from proxies.

A *frozen* node accepts requests but never responds, so only a timeout reveals it. Nodes advertise
the leader's address in the header `x-leader`, and a client normally probes that address before it
sends requests there. The tests run on virtual time, and `LocalCluster` is an in-process
coordinator.
"""

import asyncio
import ssl

import pytest

from shard_coordinator import Executor, LeaseState, Operator, Router, errors
from shard_coordinator.network.transport import Response, TransportFailed
from shard_coordinator.testing import LocalCluster
from tests.client.callback_log import noop
from tests.client.fake_coordinator import error_response
from tests.client.transports import FirstEndpointRng
from tests.waiting import until

LEADER, FOLLOWER = "http://leader:7070", "http://follower:7070"


class Network:
    """A transport that serves one node as both `LEADER` and `FOLLOWER`.

    Responses from the addresses in `frozen` never arrive. The clients that this class creates start
    at the first endpoint that they are given.
    """

    def __init__(self, cluster):
        self.cluster, self.inner = cluster, cluster.transport()
        self.close = self.inner.close
        self.frozen = set()
        self.heartbeat_addresses = []

    async def request(self, method, url, *, timeout_s, **options):
        base = LEADER if url.startswith(LEADER) else FOLLOWER
        target = self.cluster.endpoints[0] + url.removeprefix(base)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        if url.endswith("/heartbeat"):
            self.heartbeat_addresses.append(base)
        response = await self.inner.request(method, target, timeout_s=timeout_s, **options)
        if base in self.frozen:
            await asyncio.sleep(deadline - loop.time())
            raise TransportFailed("frozen", was_sent=True, has_timed_out=True)
        return Response(response.status, {**response.headers, "x-leader": LEADER}, response.body)

    def new_executor(self, *endpoints, **options):
        options |= self._client_options()
        return Executor(
            endpoints, name="e", on_start=noop, on_stop=noop, leave_timeout_s=1, **options
        )

    def new_router(self, *endpoints):
        return Router(endpoints, **self._client_options())

    def _client_options(self):
        return {"namespace": self.cluster.namespace, "transport": self, "rng": FirstEndpointRng(0)}


@pytest.mark.parametrize("lease_s", [3, 10, 60])
async def test_long_polls_switch_from_a_frozen_follower_to_the_leader_within_a_lease(lease_s):
    policy = {"lease_ttl_s": lease_s, "heartbeat_interval_s": lease_s / 5}
    async with LocalCluster(policy=policy) as cluster:
        network = Network(cluster)
        async with (
            network.new_executor(FOLLOWER, LEADER) as executor,
            network.new_router(FOLLOWER, LEADER) as router,
            cluster.router() as direct_router,
        ):
            # `direct_router` bypasses the simulated network. Its lookups create shards.
            await direct_router.lookup("a")
            await until(lambda: executor.running() and router.owner("a"))
            # The clients' long polls hang at the follower. Before a lease has passed, they must
            # have learned of shard "b" from the leader.
            network.frozen.add(FOLLOWER)
            await direct_router.lookup("b")
            await asyncio.sleep(0.95 * lease_s)
            assert "b" in executor.running()
            assert router.owner("b") is not None
            assert not router.is_stale
            # With both nodes frozen, the router marks its table as stale within a lease.
            network.frozen.add(LEADER)
            await asyncio.sleep(0.85 * lease_s)
            assert router.is_stale
            network.frozen.clear()


async def test_a_router_that_starts_on_a_frozen_node_is_ready_within_a_lease():
    async with LocalCluster() as cluster:
        network = Network(cluster)
        network.frozen.add(FOLLOWER)
        async with network.new_router(FOLLOWER, LEADER) as router:
            await router.ready(timeout_s=10)  # the default lease
            assert not router.is_stale


async def test_an_advertised_leader_is_used_only_once_it_is_reachable():
    policy = {"lease_ttl_s": 10, "heartbeat_interval_s": 2}
    async with LocalCluster(policy=policy) as cluster:
        network, states = Network(cluster), []
        network.frozen.add(LEADER)
        async with network.new_executor(FOLLOWER, on_lease=states.append):
            await asyncio.sleep(70)  # long enough for two probes of the leader to fail
            assert set(network.heartbeat_addresses) == {FOLLOWER}
            network.frozen.clear()
            await asyncio.sleep(35)  # an unreachable address is probed every 30 s
            assert network.heartbeat_addresses[-1] == LEADER
            assert states == [LeaseState.CONNECTED]  # the lease was never suspended


class ScriptedTransport:
    """A transport that returns its responses in order and repeats the last."""

    def __init__(self, *responses):
        self.responses, self.idempotency_keys, self.urls = responses, [], []

    async def request(self, _method, url, *, headers, **_):
        self.urls.append(url)
        self.idempotency_keys.append(headers.get("Idempotency-Key"))
        return self.responses[min(len(self.idempotency_keys), len(self.responses)) - 1]


@pytest.mark.usefixtures("virtual_time")
async def test_a_client_that_may_use_a_certificate_follows_the_leader_without_a_probe():
    # A client with a TLS context and no token may authenticate by certificate. Followers cannot
    # forward its requests, so they respond with "no_leader" and the leader's address.
    redirect = Response(503, {"x-leader": LEADER}, error_response(503, "no_leader").body)
    transport = ScriptedTransport(redirect, Response(200, {}, b"{}"))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    await Operator(FOLLOWER, transport=transport, tls=tls).transfer_leadership()  # any write
    # The request after the redirect is the write itself, not a probe.
    assert transport.urls[1:] == [f"{LEADER}/v1/cluster/transfer-leadership"]


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("status", [502, 503, 504])
async def test_a_proxy_error_is_retried_and_leaves_the_outcome_unknown(status):
    transport = ScriptedTransport(Response(status, {}, b"<html>"))
    operator = Operator(FOLLOWER, transport=transport)
    with pytest.raises(errors.OutcomeUnknown):
        await operator.transfer_leadership()
    assert len(transport.idempotency_keys) > 1  # several attempts
    assert len(set(transport.idempotency_keys)) == 1  # all with the same key
    # A read changes nothing, so its error is only that the node is unreachable.
    with pytest.raises(errors.Unreachable, match="proxy"):
        await operator.cluster()


@pytest.mark.usefixtures("virtual_time")
async def test_a_node_at_its_connection_limit_has_applied_nothing():
    # Such a node sends an empty 503. The error is `Unreachable`, not `OutcomeUnknown`.
    operator = Operator(FOLLOWER, transport=ScriptedTransport(Response(503, {"retry-after": "1"})))
    with pytest.raises(errors.Unreachable):
        await operator.transfer_leadership()
