"""How an executor opens its port for calls, and what it does with connections that say nothing."""

import asyncio
import contextlib
import socket

import pytest

from shard_coordinator import Executor, Router, TimedOut
from shard_coordinator.link import in_process, own_ip, server
from shard_coordinator.link.addresses import WorkerAddress
from shard_coordinator.network.transport import TransportFailed
from tests.api.nodes import cluster_settings, running_nodes
from tests.claim_window import close_claim_window
from tests.client.calls.fleet import Work, work
from tests.waiting import PATIENCE_S, until

NAMESPACE = '[namespaces.n]\nkind = "fixed"\nshard_count = 1\npolicy.initial_hold_s = 0\n'


@pytest.fixture
async def url():
    [settings] = cluster_settings(extra_toml=NAMESPACE)
    async with running_nodes(settings) as (node,):
        await close_claim_window([node], "n")
        yield settings.api_url


def serving(url, **options):
    executor = Executor(url, namespace="n", name="a", **options)

    @executor.serve(work)
    async def on_work(_shard, _request):
        return "a"

    return executor


async def address_after_a_call(url):
    """Call the executor through its socket."""
    async with Router(url, namespace="n") as router:
        await router.ready()
        await until(router.executors)
        address = router.executors()["a"].call_address
        in_process.listeners[address].close()
        assert await router.ask("0", work, Work(), timeout_s=PATIENCE_S) == "a"
    return WorkerAddress.parse(address)


@pytest.fixture
def network(monkeypatch):
    """While `is_down`, this machine has neither a route nor an address of its own."""

    def unless_down(function):
        def checked(*arguments):
            if state["is_down"]:
                raise OSError("the network is unreachable")
            return function(*arguments)

        return checked

    state = {"is_down": True}
    monkeypatch.setattr(own_ip, "_socket_address", unless_down(own_ip._socket_address))
    monkeypatch.setattr(own_ip, "_RETRY_S", 0.01)
    return state


@pytest.mark.parametrize("peer_host", ["", "127.0.0.1"])
async def test_an_executor_waits_for_its_network(url, network, monkeypatch, caplog, peer_host):
    monkeypatch.setenv("SHARDCTL_PEER_HOST", peer_host)
    executor = serving(url)
    entering = asyncio.create_task(executor.__aenter__())
    await until(lambda: caplog.text.count("join_failed executor=a error=no route") > 1)
    network["is_down"] = False
    await entering
    try:
        assert (await address_after_a_call(url)).host == "127.0.0.1"
    finally:
        await executor.__aexit__(None, None, None)


@pytest.mark.usefixtures("network")
async def test_that_wait_ends_with_the_timeout_of_the_join():
    with pytest.raises(TimedOut, match=r"within 0\.05 s: no route to the coordinator"):
        await serving("http://127.0.0.1:1", join_timeout_s=0.05).__aenter__()


async def test_a_wrong_host_fails_at_once_if_the_network_is_up(monkeypatch):
    monkeypatch.setenv("SHARDCTL_PEER_HOST", "192.0.2.1")
    with pytest.raises(OSError, match="check SHARDCTL_PEER_HOST"):
        await serving("http://127.0.0.1:1").__aenter__()


async def test_a_connection_that_sends_nothing_is_closed(url, monkeypatch):
    monkeypatch.setattr(server, "_TLS_HANDSHAKE_S", 0.01)
    async with serving(url) as executor:
        address = WorkerAddress.parse(executor._profile.call_address)
        reader, writer = await asyncio.open_connection(address.host, address.port)
        with contextlib.closing(writer), contextlib.suppress(ConnectionResetError):
            assert await asyncio.wait_for(reader.read(), 30) == b""  # asyncio's own limit is 60 s


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="needs IPv6")
async def test_a_port_on_all_ipv6_addresses_also_takes_ipv4(url, monkeypatch):
    create_server, made = socket.create_server, []

    def on_loopback(address, **options):
        """Only a socket that takes IPv4 can have this address."""
        made.append(address[0])
        return create_server(("::ffff:127.0.0.1", address[1]), **options)

    monkeypatch.setattr(socket, "create_server", on_loopback)
    monkeypatch.setenv("SHARDCTL_PEER_HOST", "::")
    monkeypatch.setenv("SHARDCTL_ADVERTISE_HOST", "127.0.0.1")
    async with serving(url):
        assert ((await address_after_a_call(url)).host, made) == ("127.0.0.1", ["::"])


@pytest.mark.long
async def test_a_router_that_has_lost_the_nodes_says_so_once_its_keys_have_expired(fleet):
    transport = fleet.cluster.transport()

    async def fail(*_arguments, **_options):
        raise TransportFailed("no route to the nodes", was_sent=False)

    await fleet.add("a")
    async with fleet.cluster.router(transport=transport) as router:
        await router.ask("x", work, Work())
        transport.request = fail
        await fleet.cluster.advance(22 * 60)
        with pytest.raises(TimedOut, match="cannot get new keys from the nodes") as raised:
            await router.ask("x", work, Work())
    assert "firewall" not in str(raised.value)
