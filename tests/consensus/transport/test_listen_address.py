"""The address of a node's Raft port: its syntax, and that off loopback it needs TLS or `insecure`.

A node listens on its advertised address, the one in `peers`, unless `raft_bind` sets another.
"""

import asyncio
import shutil

import pytest

from coordinator.consensus import ConsensusError
from shard_coordinator._support.parsing.hosts import is_loopback
from tests.consensus.certs import peer_certificates
from tests.consensus.cluster import Cluster, running_cluster
from tests.ports import free_port
from tests.rig.nodes import make_certificates


@pytest.fixture
async def requested_hosts(monkeypatch) -> list[str]:
    """The hosts on which nodes ask to listen. They really listen on loopback."""
    loop, hosts = asyncio.get_running_loop(), []
    create_server = loop.create_server

    async def listen_on_loopback(protocol_factory, host, port, **options):
        hosts.append(host)
        return await create_server(protocol_factory, "127.0.0.1", port, **options)

    monkeypatch.setattr(loop, "create_server", listen_on_loopback)
    return hosts


@pytest.mark.parametrize("host", ["10.0.0.1", "0.0.0.0", "example.org"])
async def test_a_plaintext_port_off_loopback_is_refused_at_the_start(requested_hosts, host):
    async with Cluster(size=1, peers={"n1": f"{host}:{free_port()}"}) as cluster:
        with pytest.raises(ConsensusError, match="not on loopback"):
            await cluster.start_node("n1")
    assert requested_hosts == []


async def test_insecure_allows_a_port_off_loopback(requested_hosts):
    peers = {"n1": f"0.0.0.0:{free_port()}"}
    async with running_cluster(size=1, peers=peers, insecure=True) as cluster:
        await cluster.wait_for_leader()
    assert requested_hosts == ["0.0.0.0"]


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the openssl command")
async def test_tls_allows_a_port_off_loopback(requested_hosts, tmp_path):
    peers = {"n1": f"0.0.0.0:{free_port()}"}
    certificates = peer_certificates(make_certificates(tmp_path, "n1"), "n1")
    async with running_cluster(size=1, peers=peers, certificates=certificates) as cluster:
        await cluster.wait_for_leader()
    assert requested_hosts == ["0.0.0.0"]


async def test_the_listen_address_may_differ_from_the_advertised_one():
    port = free_port()
    async with Cluster(size=2) as cluster:
        cluster.addresses["n1"] = f"localhost:{port}"
        await cluster.start_node("n1", raft_bind=f"127.0.0.1:{port}")
        await cluster.start_node("n2")
        await cluster.wait_for_leader()  # an election needs both nodes, so they are connected


async def test_the_loopback_rule_applies_to_the_listen_address(requested_hosts):
    address = f"0.0.0.0:{free_port()}"
    async with Cluster(size=1, raft_bind=address) as cluster:  # it advertises a loopback address
        with pytest.raises(ConsensusError, match=f"{address} is not on loopback"):
            await cluster.start_node("n1")
    assert requested_hosts == []


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("127.0.0.1", True),
        ("127.9.9.9", True),
        ("::1", True),
        ("localhost", True),
        ("0.0.0.0", False),
        ("::", False),
        ("::ffff:127.0.0.1", False),
        ("10.1.1.1", False),
        ("localhost.evil.org", False),
    ],
)
def test_only_local_addresses_count_as_loopback(host, expected):
    assert is_loopback(host) is expected
