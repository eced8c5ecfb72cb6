"""A web worker's start and its links, when some of several names or addresses do not work."""

import asyncio
import contextlib
import socket
from types import SimpleNamespace

import pytest

from shard_coordinator import Misdirected
from shard_coordinator.asgi.link.peers import PeerClient
from shard_coordinator.asgi.link.server import PeerServer
from shard_coordinator.link import own_ip, peers, server, unix
from shard_coordinator.link.addresses import WorkerAddress
from shard_coordinator.link.health import PeerHealth
from shard_coordinator.link.identity import Credentials
from shard_coordinator.link.own_ip import local_ip
from tests.dns import StubDns
from tests.waiting import PATIENCE_S


@pytest.fixture
async def dns(monkeypatch):
    monkeypatch.setattr(unix, "HAS_UNIX_LINKS", False)
    stub = StubDns(monkeypatch)
    stub.records = {"here": "127.0.0.1", "there": "192.0.2.1", "unknown": [], "slow": []}
    stub.hanging = {"slow"}
    return stub


@pytest.mark.usefixtures("dns")
async def test_a_worker_advertises_loopback_only_if_all_nodes_are_there(monkeypatch):
    assert await local_ip(["http://here:7070"]) == await local_ip(["local://"]) == "127.0.0.1"
    monkeypatch.setattr(own_ip, "_source_ip", lambda targets: targets[0].ip)
    assert await local_ip(["http://here", "http://unknown", "http://there"]) == "192.0.2.1"
    with pytest.raises(OSError, match="the DNS lookup of unknown failed"):
        await local_ip(["http://here", "http://unknown"])


@pytest.mark.usefixtures("dns")
async def test_a_start_does_not_wait_for_a_lookup_that_hangs(monkeypatch):
    monkeypatch.setattr(own_ip, "_source_ip", lambda targets: targets[0].ip)
    async with asyncio.timeout(PATIENCE_S):
        assert await local_ip(["http://slow", "http://there"]) == "192.0.2.1"


@pytest.mark.parametrize("first", ["hangs", "refuses", "has another worker"])
async def test_a_link_reaches_a_worker_at_its_second_address(dns, monkeypatch, first):
    for module in (peers, server):
        monkeypatch.setattr(module, "CONNECT_TIMEOUT_S", PATIENCE_S)
    dns.records["worker"] = ["127.0.0.2", "127.0.0.1"]
    caller = Credentials()
    table = {"b": SimpleNamespace(address=caller.address("127.0.0.1", 1))}
    router = SimpleNamespace(executors=lambda: table)

    async def listen(ip, port):
        worker = PeerServer(Credentials(), router, PeerHealth(), None)
        stack.push_async_callback(worker.close)
        return await worker.listen(ip, port, "worker")

    async with contextlib.AsyncExitStack() as stack:
        address = await listen("127.0.0.1", 0)
        port = WorkerAddress.parse(address).port
        if first == "hangs":
            stack.enter_context(socket.create_server(("127.0.0.2", port)))
        elif first == "has another worker":
            await listen("127.0.0.2", port)
        client = PeerClient(caller)
        stack.push_async_callback(client.close)
        assert (await client.link(address, "b")).is_open


@pytest.mark.usefixtures("dns")
async def test_a_link_that_waits_for_dns_says_so(monkeypatch):
    monkeypatch.setattr(peers, "CONNECT_TIMEOUT_S", 0.05)
    client = PeerClient(Credentials())
    with pytest.raises(Misdirected, match="the DNS lookup of slow got no response"):
        await client.link(Credentials().address("slow", 1), "b")
    await client.close()
