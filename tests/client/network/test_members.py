"""Clients fall back to the members that the cluster advertises, and stay with that cluster.

Every response lists the cluster's nodes in `X-Members`. Before a client sends its token to such an
address, it probes `/livez` to check that the same cluster responds there. The tests simulate the
hosts in front of one `LocalCluster` (an in-process coordinator on virtual time). The host "service"
is a load balancer. A probe recognizes its cluster by `X-Cluster-Hash`, and `seed` varies the
clients' random choices.
"""

import asyncio
import contextlib
import itertools
import random
from functools import partial
from urllib.parse import urlsplit

import pytest

from shard_coordinator import Executor, Operator, Router, errors
from shard_coordinator.network.connector import KEEPALIVE_S
from shard_coordinator.network.transport import Response, TransportFailed
from shard_coordinator.testing import LocalCluster
from tests.client.callback_log import noop
from tests.client.fake_coordinator import error_response

POLICY = {"lease_ttl_s": 10, "heartbeat_interval_s": 2}
OLD, NEW = ["old1", "old2", "old3"], ["new1", "new2", "new3"]


class Hosts:
    """A transport that serves one node under the name of each member. Other hosts time out.

    A function in `handlers_by_host` gets the requests that a client addresses to that host, in
    place of the node. Requests that the load balancer forwards bypass these functions.
    """

    def __init__(self, cluster, members):
        self.cluster = cluster
        self.inner = cluster.transport()
        self.members = members
        self.leader = members[0]
        self.advertised_scheme = "https"
        self.down = set()
        self.balancer_targets = itertools.cycle(members)  # where "service" forwards to
        self.handlers_by_host = {}
        self.token_recipients = []  # the host of each request that carried the token

    async def request(self, method, url, *, timeout_s, **options):
        host = urlsplit(url).hostname
        path = url.removeprefix(f"{urlsplit(url).scheme}://{host}")
        if "Authorization" in options["headers"]:
            self.token_recipients.append(host)
        if host in self.handlers_by_host:
            return await self.handlers_by_host[host](method, path, timeout_s=timeout_s, **options)
        if host == "service":
            host = next(self.balancer_targets)
        deadline = self.cluster.now() + timeout_s
        if self.is_up(host):
            response = await self.send_to_node(method, path, timeout_s=timeout_s, **options)
            if self.is_up(host):  # it may have gone down during a long poll
                return self.with_advertised_addresses(response)
        await asyncio.sleep(deadline - self.cluster.now())
        raise TransportFailed("no response", was_sent=True, has_timed_out=True)

    async def close(self):
        pass

    def is_up(self, host):
        return host in self.members and host not in self.down

    async def send_to_node(self, method, path, **options):
        return await self.inner.request(method, self.cluster.url + path, **options)

    def with_advertised_addresses(self, response):
        scheme = self.advertised_scheme
        addresses = {
            "x-leader": f"{scheme}://{self.leader}",
            "x-members": ", ".join(f"{scheme}://{name}" for name in self.members),
        }
        return Response(response.status, {**response.headers, **addresses}, response.body)

    def fail_over(self, *, dead, new_leader):
        self.down = {dead}
        self.leader = new_leader

    def client_options(self, seed=0):
        return {"transport": self, "token": "secret", "rng": random.Random(seed)}


@contextlib.asynccontextmanager
async def run_clients(hosts, endpoints, seed=0):
    """Run an executor and a router that are configured with the host names in `endpoints`.

    Yields a check that, 15 s later, a new shard starts and is routed, and that none has stopped.
    """
    urls = [f"https://{host}" for host in endpoints]
    options = {"namespace": hosts.cluster.namespace, **hosts.client_options(seed)}
    new_keys = (f"key-{number}" for number in itertools.count())
    stopped = []

    async def on_stop(shard):
        stopped.append(shard)

    executor = Executor(
        urls, name="e", on_start=noop, on_stop=on_stop, leave_timeout_s=1, **options
    )
    async with executor, Router(urls, **options) as router, hosts.cluster.router() as direct_router:

        async def assert_clients_work():
            await asyncio.sleep(15)
            key = next(new_keys)
            await direct_router.lookup(key)  # creates the shard, bypassing the simulated hosts
            await asyncio.sleep(1)
            assert key in executor.running()
            assert router.owner(key) is not None
            assert not router.is_stale
            assert not stopped

        await assert_clients_work()
        yield assert_clients_work


@pytest.mark.parametrize("seed", range(3))
async def test_clients_keep_working_while_every_configured_member_is_replaced(seed):
    async with LocalCluster(policy=POLICY) as cluster:
        hosts = Hosts(cluster, members=OLD)
        async with run_clients(hosts, OLD, seed) as assert_clients_work:
            # Replace one old member at a time, until no configured address is left.
            for count in (1, 2, 3):
                hosts.members = OLD[count:] + NEW[:count]
                hosts.leader = hosts.members[0]
                await assert_clients_work()
            # The clients also survive an election among members that they only learned of.
            hosts.fail_over(dead="new1", new_leader="new3")
            await assert_clients_work()


@pytest.mark.parametrize("seed", range(3))
async def test_clients_of_a_service_that_still_routes_to_a_lost_leader_keep_their_shards(seed):
    async with LocalCluster(policy=POLICY) as cluster:
        hosts = Hosts(cluster, members=OLD)
        async with run_clients(hosts, ["service"], seed) as assert_clients_work:
            hosts.fail_over(dead="old1", new_leader="old2")
            hosts.balancer_targets = itertools.repeat("old1")
            await assert_clients_work()


async def test_clients_that_cannot_reach_the_members_stay_with_their_load_balancers():
    async def firewall(*_, timeout_s, **__):
        await asyncio.sleep(timeout_s)
        raise TransportFailed("no response", was_sent=False)

    async with LocalCluster(policy=POLICY) as cluster:
        hosts = Hosts(cluster, members=OLD)
        hosts.handlers_by_host = dict.fromkeys(OLD, firewall)
        async with run_clients(hosts, ["service"]) as assert_clients_work:
            # The load balancer is unreachable for 3 s, which makes the clients try the members.
            hosts.handlers_by_host["service"] = firewall
            await asyncio.sleep(3)
            del hosts.handlers_by_host["service"]
            await assert_clients_work()
        assert set(hosts.token_recipients) == {"service"}


async def web_server(*_, **__):
    """An unrelated server that responds with 200 to everything."""
    return Response(200, {}, b"ok\n")


async def other_cluster_that_rejects_the_token(_method, path, **_):
    if path in ("/livez", "/readyz"):
        return Response(200, {"x-cluster-hash": "other"}, b"ok\n")
    return error_response(401, "unauthenticated")


async def other_cluster_without_the_namespace(method, path, **options):
    """Accepts the client's token, and identifies itself as the cluster "other"."""
    if path in ("/livez", "/readyz"):
        return await other_cluster_that_rejects_the_token(method, path, **options)
    headers = {"x-cluster-id": "other", "x-leader": "https://old1", "x-members": "https://old1"}
    return Response(404, headers, error_response(404, "namespace_not_found").body)


@pytest.mark.parametrize(
    "other_server",
    [web_server, other_cluster_that_rejects_the_token, other_cluster_without_the_namespace],
)
async def test_a_reused_address_of_a_member_gets_no_token(other_server):
    async with LocalCluster(policy=POLICY) as cluster:
        hosts = Hosts(cluster, members=[*OLD, *NEW])
        hosts.balancer_targets = itertools.repeat("old1")
        # Of the six advertised addresses, only old1 and new3 still belong to this cluster.
        hosts.handlers_by_host = dict.fromkeys(["old2", "old3", "new1", "new2"], other_server)
        async with run_clients(hosts, ["service"]) as assert_clients_work:
            # The load balancer's only target dies, so the clients must look for another member.
            hosts.fail_over(dead="old1", new_leader="new3")
            await assert_clients_work()
        # The token went only to the load balancer and the two real members.
        assert set(hosts.token_recipients) == {"service", "old1", "new3"}


@pytest.mark.heavy
@pytest.mark.parametrize("endpoints", [["old1"], ["service"], OLD])
@pytest.mark.parametrize(
    "other_server", [other_cluster_that_rejects_the_token, other_cluster_without_the_namespace]
)
async def test_another_cluster_at_an_address_in_use_stops_no_shard(other_server, endpoints):
    async with LocalCluster(policy=POLICY) as cluster:
        hosts = Hosts(cluster, members=OLD)
        async with run_clients(hosts, endpoints) as assert_clients_work:
            # Another cluster takes over two addresses that the clients may be using.
            hosts.handlers_by_host = dict.fromkeys(["old1", "service"], other_server)
            hosts.leader = "old2"
            await assert_clients_work()
            # During the next election, the clients do not send their token to the reused address.
            hosts.token_recipients.clear()
            hosts.fail_over(dead="old2", new_leader="old3")
            await assert_clients_work()
            assert "old1" not in hosts.token_recipients


async def test_a_tls_client_does_not_fall_back_to_members_with_plain_http():
    async with LocalCluster() as cluster:
        hosts = Hosts(cluster, members=OLD)
        hosts.advertised_scheme = "http"
        operator = Operator("https://old1", **hosts.client_options())
        await operator.cluster()
        hosts.down = {"old1"}
        with pytest.raises(errors.Unavailable):
            await operator.cluster()
        assert set(hosts.token_recipients) == {"old1"}


async def test_a_client_switches_to_a_new_cluster_at_once_if_no_former_node_is_left():
    async with LocalCluster() as cluster:
        hosts = Hosts(cluster, members=OLD)
        operator = Operator("https://service", **hosts.client_options())
        await operator.cluster()

        hosts.handlers_by_host = dict.fromkeys(
            ["service", *OLD], other_cluster_without_the_namespace
        )
        with pytest.raises(errors.NotFound):
            await operator.namespaces()
        assert operator.connection.cluster_id == "other"


async def test_a_client_switches_to_a_new_cluster_if_the_former_nodes_stay_without_a_leader():
    async with LocalCluster() as cluster:
        hosts = Hosts(cluster, members=OLD)
        operator = Operator("https://service", **hosts.client_options())
        former_id = (await operator.cluster()).cluster_id
        # The headers of this response identify a node as one of the former cluster.
        livez = await hosts.send_to_node("GET", "/livez", headers={}, body=None, timeout_s=1)

        async def leaderless_former_node(_method, path, **_):
            if path == "/livez":
                return Response(200, livez.headers)
            if path == "/readyz":
                return Response(503, livez.headers)
            return Response(503, {"x-cluster-id": former_id}, error_response(503, "no_leader").body)

        hosts.handlers_by_host = dict.fromkeys(OLD, leaderless_former_node)
        hosts.handlers_by_host["service"] = other_cluster_without_the_namespace
        # The client first gives the former nodes a few seconds to elect a leader.
        for _ in range(10):
            with contextlib.suppress(errors.ShardCoordinatorError):
                await operator.namespaces()
            await asyncio.sleep(1)
        assert operator.connection.cluster_id == "other"


@pytest.mark.parametrize("is_reachable", [True, False])
async def test_an_executor_probes_a_follower_just_often_enough_to_stay_connected(is_reachable):
    async with LocalCluster(policy=POLICY) as cluster:
        hosts = Hosts(cluster, members=OLD)
        probed_at = []

        async def follower(method, path, **options):
            probed_at.append(cluster.now())
            if not is_reachable:
                raise TransportFailed("refused", was_sent=False)
            return await hosts.send_to_node(method, path, **options)

        hosts.handlers_by_host["old2"] = follower
        async with run_clients(hosts, ["old3"]):
            assert len(probed_at) == 1
            await asyncio.sleep(110)
        pauses_s = [later - earlier for earlier, later in itertools.pairwise(probed_at)]
        assert 30 < min(pauses_s) <= max(pauses_s) < KEEPALIVE_S
        assert "old2" not in hosts.token_recipients


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    ("state", "expected"), [("ready", "old2"), ("cut off", "old1"), ("full", "old1")]
)
async def test_long_polls_leave_the_leader_for_a_ready_follower(state, expected, seed):
    async with LocalCluster(policy=POLICY) as cluster:
        hosts = Hosts(cluster, members=OLD[:2])
        polled = set()

        async def node(host, method, path, **options):
            if "wait=" in path:
                polled.add(host)
                if (host, state) == ("old2", "full"):
                    return error_response(429, "too_many_waiters")
            response = await hosts.send_to_node(method, path, **options)
            if path == "/readyz":
                return Response(503 if state == "cut off" else 200, response.headers)
            return hosts.with_advertised_addresses(response)

        hosts.handlers_by_host = {host: partial(node, host) for host in hosts.members}
        async with run_clients(hosts, ["old1"], seed) as assert_clients_work:
            await asyncio.sleep(30)
            polled.clear()
            await assert_clients_work()
            assert polled == {expected}


async def test_a_member_that_is_slower_than_the_wait_for_its_probe_is_still_used():
    async with LocalCluster(policy=POLICY) as cluster:
        hosts = Hosts(cluster, members=OLD[:2])

        async def slow_node(method, path, *, timeout_s, **options):
            if path == "/livez":
                await asyncio.sleep(min(0.8, timeout_s))
                if timeout_s < 0.8:
                    raise TransportFailed("no response", was_sent=True, has_timed_out=True)
            response = await hosts.send_to_node(method, path, timeout_s=timeout_s, **options)
            return hosts.with_advertised_addresses(response)

        hosts.handlers_by_host["old2"] = slow_node
        async with run_clients(hosts, ["old1"]) as assert_clients_work:
            hosts.fail_over(dead="old1", new_leader="old2")
            await assert_clients_work()


async def test_heartbeats_avoid_a_leader_that_needs_a_new_connection_for_each():
    async with LocalCluster(policy=POLICY) as cluster:
        hosts = Hosts(cluster, members=OLD)
        methods = []

        async def full_leader(method, path, **options):
            methods.append(method)
            response = await hosts.send_to_node(method, path, **options)
            headers = {**hosts.with_advertised_addresses(response).headers, "connection": "close"}
            return Response(response.status, headers, response.body)

        hosts.handlers_by_host["old1"] = full_leader
        async with run_clients(hosts, OLD):
            assert methods.count("POST") <= 1
