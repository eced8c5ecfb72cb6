"""Clients fall back to the members that the cluster advertises, and stay with that cluster.

Every response lists the cluster's nodes in `X-Members`. Before a client sends its token to such an
address, it probes `/livez` to check that the same cluster answers there. The tests simulate the
hosts in front of one `LocalCluster` (an in-process coordinator on virtual time). The host "service"
is a load balancer.

`hosts.clients(...)` runs an executor and a router. A test then changes the simulated network and
calls `assert_clients_work(key)`, where the key is a new shard that is named after the step.
"""

import asyncio
import contextlib
import itertools
import random
from urllib.parse import urlsplit

import pytest

from shard_coordinator import Executor, Operator, Router, errors
from shard_coordinator.testing import LocalCluster
from shard_coordinator.transport import Response, TransportFailed
from tests.client.callback_log import noop
from tests.client.fake_coordinator import error_response

POLICY = {"lease_ttl_s": 10, "heartbeat_interval_s": 2}
OLD, NEW = ["old1", "old2", "old3"], ["new1", "new2", "new3"]


class Hosts:
    """A transport that serves one node under the name of each member. Other hosts time out."""

    def __init__(self, cluster, members):
        self.cluster, self.inner = cluster, cluster.transport()
        self.members, self.leader = members, members[0]
        self.scheme = "https"
        self.down = set()
        self.balancer_targets = itertools.cycle(members)  # where "service" forwards to
        self.handlers_by_host = {}  # functions that respond in place of the node
        self.token_recipients = []

    async def request(self, method, url, *, timeout_s, **options):
        host = urlsplit(url).hostname
        target = url.split(host, 1)[1]
        if "Authorization" in options["headers"]:
            self.token_recipients.append(host)
        if host in self.handlers_by_host:
            return await self.handlers_by_host[host](method, target, timeout_s=timeout_s, **options)
        host = next(self.balancer_targets) if host == "service" else host
        deadline = asyncio.get_running_loop().time() + timeout_s
        if self.is_up(host):
            response = await self.serve(method, target, timeout_s=timeout_s, **options)
        # Checked again, because the host may have gone down during a long poll.
        if not self.is_up(host):
            await asyncio.sleep(deadline - asyncio.get_running_loop().time())
            raise TransportFailed("no response", was_sent=True, has_timed_out=True)
        members = ", ".join(f"{self.scheme}://{name}" for name in self.members)
        hints = {"x-leader": f"{self.scheme}://{self.leader}", "x-members": members}
        return Response(response.status, {**response.headers, **hints}, response.body)

    def is_up(self, host):
        return host in self.members and host not in self.down

    async def serve(self, method, target, **options):
        return await self.inner.request(method, self.cluster.endpoints[0] + target, **options)

    async def close(self):
        pass

    def options(self, seed):
        return {"transport": self, "token": "secret", "rng": random.Random(seed)}

    @contextlib.asynccontextmanager
    async def clients(self, hosts, seed=0):
        """Run an executor and a router that are configured with these hosts.

        Yields a check that, 15 s later, a new shard with the given key is started and routed, and
        that no shard has stopped.
        """
        urls, stopped = [f"https://{host}" for host in hosts], []
        options = {"namespace": self.cluster.namespace, **self.options(seed)}

        async def on_stop(shard):
            stopped.append(shard)

        callbacks = {"on_start": noop, "on_stop": on_stop}
        async with (
            Executor(urls, name="e", leave_timeout_s=1, **callbacks, **options) as executor,
            Router(urls, **options) as router,
            self.cluster.router() as direct,
        ):

            async def assert_clients_work(key):
                await asyncio.sleep(15)
                await direct.lookup(key)
                await asyncio.sleep(1)
                assert key in executor.running()
                assert router.owner(key) is not None
                assert not router.is_stale
                assert not stopped

            await assert_clients_work("first")
            yield assert_clients_work


@pytest.mark.parametrize("seed", range(3))
async def test_clients_keep_working_while_every_configured_member_is_replaced(seed):
    async with LocalCluster(policy=POLICY) as cluster:
        hosts = Hosts(cluster, OLD)
        async with hosts.clients(OLD, seed) as assert_clients_work:
            # Replace one old member at a time, until no configured address is left.
            for count in (1, 2, 3):
                hosts.members = OLD[count:] + NEW[:count]
                hosts.leader = hosts.members[0]
                await assert_clients_work(f"replaced-{count}")
            # The clients also survive an election among members that they only learned of.
            hosts.down, hosts.leader = {hosts.leader}, NEW[2]
            await assert_clients_work("elected")


@pytest.mark.parametrize("seed", range(3))
async def test_clients_of_a_service_that_still_routes_to_a_lost_leader_keep_their_shards(seed):
    async with LocalCluster(policy=POLICY) as cluster:
        hosts = Hosts(cluster, OLD)
        async with hosts.clients(["service"], seed) as assert_clients_work:
            hosts.down, hosts.leader = {"old1"}, "old2"
            hosts.balancer_targets = itertools.repeat("old1")
            await assert_clients_work("elected")


async def test_clients_that_cannot_reach_the_members_stay_with_their_load_balancers():
    async def firewall(*_, timeout_s, **__):
        await asyncio.sleep(timeout_s)
        raise TransportFailed("no response", was_sent=False)

    async with LocalCluster(policy=POLICY) as cluster:
        hosts = Hosts(cluster, OLD)
        hosts.handlers_by_host = dict.fromkeys(OLD, firewall)
        async with hosts.clients(["service"]) as assert_clients_work:
            # The load balancer is unreachable for 3 s, which makes the clients try the members.
            hosts.handlers_by_host["service"] = firewall
            await asyncio.sleep(3)
            del hosts.handlers_by_host["service"]
            await assert_clients_work("again")
        assert set(hosts.token_recipients) == {"service"}


async def web_server(*_, **__):
    """An unrelated server that responds with 200 to everything."""
    return Response(200, {}, b"ok\n")


async def cluster_with_other_tokens(_method, target, **_):
    """Another cluster, which rejects the client's token."""
    if target in ("/livez", "/readyz"):
        return Response(200, {"x-cluster-hash": "other"}, b"ok\n")
    return error_response(401, "unauthenticated")


async def other_cluster(method, target, **options):
    """Another cluster, which accepts the token but lacks the namespace."""
    response = await cluster_with_other_tokens(method, target, **options)
    hints = {"x-cluster-id": "other", "x-leader": "https://old1", "x-members": "https://old1"}
    missing = Response(404, hints, error_response(404, "namespace_not_found").body)
    return response if response.status == 200 else missing


@pytest.mark.parametrize("stranger", [web_server, cluster_with_other_tokens, other_cluster])
async def test_a_reused_address_of_a_member_gets_no_token(stranger):
    async with LocalCluster(policy=POLICY) as cluster:
        hosts = Hosts(cluster, [*OLD, *NEW])
        # Four of the six advertised addresses now belong to a stranger. Only old1 and new3 are
        # real.
        hosts.balancer_targets = itertools.repeat("old1")
        hosts.handlers_by_host = dict.fromkeys(["old2", "old3", "new1", "new2"], stranger)
        async with hosts.clients(["service"]) as assert_clients_work:
            hosts.down, hosts.leader = {"old1"}, "new3"
            await assert_clients_work("elected")
        # The token went only to the load balancer and the two real members.
        assert set(hosts.token_recipients) == {"service", "old1", "new3"}


@pytest.mark.parametrize("endpoints", [["old1"], ["service"], OLD])
@pytest.mark.parametrize("stranger", [cluster_with_other_tokens, other_cluster])
async def test_another_cluster_at_an_address_in_use_stops_no_shard(stranger, endpoints):
    async with LocalCluster(policy=POLICY) as cluster:
        hosts = Hosts(cluster, OLD)
        async with hosts.clients(endpoints) as assert_clients_work:
            # Another cluster takes over two addresses that the clients may be using.
            hosts.handlers_by_host = dict.fromkeys(["old1", "service"], stranger)
            hosts.leader = "old2"
            await assert_clients_work("reused")
            # During the next election, the clients do not send their token to the reused address.
            hosts.token_recipients.clear()
            hosts.down, hosts.leader = {"old2"}, "old3"
            await assert_clients_work("elected")
            assert "old1" not in hosts.token_recipients


async def test_a_tls_client_does_not_fall_back_to_members_with_plain_http():
    async with LocalCluster() as cluster:
        hosts = Hosts(cluster, OLD)
        hosts.scheme = "http"
        operator = Operator("https://old1", **hosts.options(seed=0))
        await operator.cluster()
        hosts.down = {"old1"}
        with pytest.raises(errors.Unavailable):
            await operator.cluster()
        assert set(hosts.token_recipients) == {"old1"}


@pytest.mark.parametrize("has_former_node", [False, True])
async def test_a_client_switches_to_a_new_cluster_when_its_former_cluster_is_gone_or_leaderless(
    has_former_node,
):
    async with LocalCluster() as cluster:
        hosts = Hosts(cluster, OLD)
        operator = Operator("https://service", **hosts.options(seed=0))
        former_id = (await operator.cluster()).cluster_id
        # The headers by which a probe recognizes a node of the former cluster.
        health = (await hosts.serve("GET", "/livez", headers={}, body=None, timeout_s=1)).headers

        async def leaderless(_method, target, **_):
            """A surviving node of the former cluster, which is alive but has no leader."""
            if target in ("/livez", "/readyz"):
                return Response(200 if target == "/livez" else 503, health)
            return Response(503, {"x-cluster-id": former_id}, error_response(503, "no_leader").body)

        hosts.handlers_by_host = dict.fromkeys(
            OLD, leaderless if has_former_node else other_cluster
        )
        hosts.handlers_by_host["service"] = other_cluster
        # While a node of the former cluster still responds, the client needs several attempts.
        for _ in range(10 if has_former_node else 1):
            with contextlib.suppress(errors.ShardCoordinatorError):
                await operator.namespaces()
            await asyncio.sleep(1)
        # The client has adopted the ID that `other_cluster` sends.
        assert operator.connection.cluster_id == "other"
