"""`/readyz` during a rolling update in which nodes change address and DNS lags.

A restarted node becomes ready only when it is connected to every member that its peers can reach.
Otherwise, stopping the next node could break the quorum. Once ready, it stays ready if a link
breaks.
"""

import asyncio
import contextlib

import pytest

from coordinator.config.settings import parse_settings
from tests.api.client import api_client, wait_until_ready
from tests.api.nodes import running_nodes
from tests.dns import StubDns
from tests.ports import free_ports
from tests.waiting import until

pytestmark = pytest.mark.long


class Pods:
    """The nodes n0 to n2, with DNS names, replaced as in a Kubernetes StatefulSet."""

    def __init__(self, folder, dns):
        self.folder, self.dns = folder, dns
        self.raft_ports, self.api_ports = free_ports(3), free_ports(3)
        self.stacks = [contextlib.AsyncExitStack() for _ in range(3)]
        self.nodes, self.clients = {}, {}

    async def stop(self, number):
        await self.stacks[number].aclose()

    async def restart_at(self, number, ip):
        """Restart node `number` at `ip` without updating DNS, and return a client of it."""
        await self.stop(number)
        stack = self.stacks[number]
        peers = ", ".join(f'n{n} = "n{n}.test:{self.raft_ports[n]}"' for n in range(3))
        settings = parse_settings(
            f"""
            node.name = "n{number}"
            node.peers = {{ {peers} }}
            node.raft_bind = "{ip}:{self.raft_ports[number]}"
            api.bind = "{ip}:{self.api_ports[number]}"
            storage.dir = "{self.folder}/n{number}"
            security.insecure = true
            """,
            {},
        )
        (self.nodes[number],) = await stack.enter_async_context(running_nodes(settings))
        self.clients[number] = await stack.enter_async_context(api_client(self.nodes[number]))
        return self.clients[number]


@pytest.fixture
async def pods(tmp_path, monkeypatch):
    pods = Pods(tmp_path, StubDns(monkeypatch))
    try:
        for number in range(3):
            pods.dns.records[f"n{number}.test"] = "127.0.0.1"
            await pods.restart_at(number, ip="127.0.0.1")
        for client in pods.clients.values():
            await wait_until_ready(client)
        yield pods
    finally:
        for stack in pods.stacks:
            await stack.aclose()


async def failing_checks(client):
    """Return the names of the readiness checks that the node fails."""
    lines = (await client.get("/readyz?verbose")).text.splitlines()
    return [line.removeprefix("[-] ") for line in lines if line.startswith("[-]")]


async def test_a_rolling_update_that_waits_for_readiness_keeps_the_quorum(pods):
    # n2 moves and becomes ready. Then n1 moves, while DNS still has both old addresses.
    await wait_until_ready(await pods.restart_at(number=2, ip="127.0.0.2"))
    n1 = await pods.restart_at(number=1, ip="127.0.0.2")
    await until(lambda: pods.nodes[1].consensus.status().has_quorum)
    for _ in range(5):  # n1 and n2 cannot resolve each other, so n0 must not stop yet
        await asyncio.sleep(0.2)
        assert "peers connected" in await failing_checks(n1)

    # Once DNS has the new address of n2, n1 becomes ready and n0 can be replaced.
    pods.dns.records["n2.test"] = "127.0.0.2"
    await wait_until_ready(n1)

    await pods.stop(number=0)
    await wait_until_ready(n1)
    await n1.create_namespace()  # a write commits, so n1 and n2 form a quorum
    n0 = await pods.restart_at(number=0, ip="127.0.0.2")
    pods.dns.records["n1.test"] = "127.0.0.2"
    await wait_until_ready(n0)


async def test_a_new_cluster_that_lacks_a_node_reports_unconnected_peers(tmp_path, monkeypatch):
    pods = Pods(tmp_path, StubDns(monkeypatch))
    pods.dns.records.update({f"n{number}.test": "127.0.0.1" for number in range(3)})
    async with pods.stacks[0], pods.stacks[1], pods.stacks[2]:
        for number in range(2):
            client = await pods.restart_at(number, ip="127.0.0.1")
            assert "peers connected" in await failing_checks(client)
        await until(lambda: any(peer.connected for peer in pods.nodes[1].consensus.status().peers))
        assert "peers connected" in await failing_checks(client)
        await wait_until_ready(await pods.restart_at(number=2, ip="127.0.0.1"))


async def test_a_member_that_is_down_does_not_prevent_readiness(pods):
    await pods.stop(number=2)
    await wait_until_ready(await pods.restart_at(number=1, ip="127.0.0.1"))


async def test_a_broken_link_between_followers_does_not_end_readiness(pods, monkeypatch):
    # A lookup that a busy machine delays must not lead to the last known address.
    monkeypatch.setattr("shard_coordinator.network.host_names.REFRESH_WAIT_S", 60.0)
    first, second = (number for number, node in pods.nodes.items() if not node.leader.is_leading)
    # Point every name at an unused address, so that the aborted link cannot reconnect.
    pods.dns.records.update(dict.fromkeys(pods.dns.records, "127.0.0.2"))
    pods.nodes[first].consensus._links.up[f"n{second}"].abort()
    await wait_until_ready(pods.clients[first])
    assert pods.nodes[first].consensus.status().missing_links == (f"n{second}",)
