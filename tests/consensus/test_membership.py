"""Adding, removing and moving Raft members, with real nodes, journals and mutual TLS.

A node stores the member list in its journal (its Raft state on disk), so the `node.peers` of its
settings file may be outdated. A move gives a member a new address. The state machine is a list of
values, and `propose` returns the position of its value, from 1.
"""

import shutil
from dataclasses import replace

import pytest

from coordinator.consensus import ConsensusError, check_peers
from tests.consensus.certs import peer_certificates
from tests.consensus.cluster import Cluster, connected_peers
from tests.ports import free_port
from tests.rig.nodes import make_certificates
from tests.waiting import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the openssl command"),
]


class GrowingCluster(Cluster):
    """A cluster that starts with one node, and has certificates and journals."""

    def __init__(self, folder):
        super().__init__(size=1)
        self.folder = folder
        self.peers_settings = {}
        """By node, its `peers` where they differ from `addresses`."""
        self.fatal_errors = {}
        """By node, the error for which a real process would exit."""

    def config(self, name):
        return replace(
            super().config(name),
            peers=dict(self.peers_settings.get(name, self.addresses)),
            certificates=peer_certificates(self.folder / "certs", name),
            storage_dir=str(self.folder / name),
        )

    async def start_node(self, name, cluster_id="first"):
        """Start a node. Another `cluster_id` stands for a node that founded its own cluster."""
        node = await super().start_node(name)
        node.set_cluster_id(cluster_id)
        node.on_fatal = lambda reason: self.fatal_errors.update({name: reason})
        return node

    async def start_and_commit(self, *names):
        """Start these nodes, wait until all are connected, and commit a value."""
        for name in names:
            await self.start_node(name)
        for name, node in self.nodes.items():
            others = set(names) - {name}
            await until(lambda node=node, others=others: connected_peers(node) == others)
        await (await self.wait_for_leader()).propose(b"started")

    async def move_member(self, name, revision):
        """Restart a member at a new address. `revision` orders the moves."""
        await self.stop_node(name)
        self.addresses[name] = f"127.0.0.1:{free_port()}"
        for node in self.nodes.values():
            node.set_address(name, self.addresses[name], revision)
        node = await self.start_node(name)
        await until(lambda: name in node._links.addresses.moved and node.status().leader)

    def peers_warnings(self, name, peers):
        """Return the warnings from comparing `peers` with the members in the journal of `name`."""
        return check_peers(name, peers, str(self.folder / name))

    async def add_member(self, name):
        """Add and start a member, then commit its name as a value."""
        self.addresses[name] = f"127.0.0.1:{free_port()}"
        leader = await self.wait_for_leader()
        await leader.change_members(leader.plan_add(name, self.addresses[name]))
        await leader.confirm_leadership()  # it keeps its majority while the new member is down
        node = await self.start_node(name)
        await until(lambda: node.status().role == "follower")
        await (await self.wait_for_leader()).propose(name.encode())


@pytest.fixture
async def cluster(tmp_path):
    """A cluster that n1 founded alone, and that n2 and n3 then joined."""
    make_certificates(tmp_path / "certs", "n1", "n2", "n3", "n4")
    async with GrowingCluster(tmp_path) as cluster:
        await cluster.start_node("n1")
        await cluster.add_member("n2")
        await cluster.add_member("n3")
        yield cluster


async def test_a_grown_cluster_restarts_at_edited_addresses_without_its_founder(
    cluster: GrowingCluster,
):
    for name in list(cluster.nodes):
        await cluster.stop_node(name)
        cluster.addresses[name] = f"127.0.0.1:{free_port()}"
    await cluster.start_node("n2")
    await cluster.start_node("n3")
    # Each of the two `add_member` calls wrote a value.
    assert await (await cluster.wait_for_leader()).propose(b"third") == 3


async def test_removed_nodes_exit_even_if_they_were_down(cluster: GrowingCluster):
    leader = await cluster.wait_for_leader()
    absent, running = (node.config.name for node in cluster.followers())
    await cluster.stop_node(absent)
    await leader.change_members(leader.plan_remove(absent))
    await leader.change_members(leader.plan_remove(running))
    term = await leader.confirm_leadership()
    await cluster.start_node(absent)
    for name in (running, absent):
        assert "was removed from the cluster" in await until(
            lambda name=name: cluster.fatal_errors.get(name)
        )
        await cluster.stop_node(name)
        with pytest.raises(ConsensusError, match="was removed from the cluster"):
            await cluster.start_node(name)
        with pytest.raises(ConsensusError, match="was removed from the cluster"):
            cluster.peers_warnings(name, cluster.addresses)
    assert await leader.confirm_leadership() == term


async def test_settings_that_list_a_removed_member_give_a_warning(cluster: GrowingCluster, caplog):
    leader = await cluster.wait_for_leader()
    cluster.addresses["n4"] = f"127.0.0.1:{free_port()}"
    await leader.change_members(leader.plan_add("n4", cluster.addresses["n4"]))
    await leader.change_members(leader.plan_remove("n4"))
    # Wait until every journal records the removal.
    await until(
        lambda: all(cluster.peers_warnings(name, cluster.addresses) for name in cluster.nodes)
    )
    await cluster.stop_all()
    caplog.clear()
    await cluster.start_and_commit("n1", "n2", "n3")
    assert caplog.text.count("lists nodes that are not members: n4") == 3  # once per node


async def test_check_peers_compares_the_settings_with_the_journal_of_a_running_node(
    cluster: GrowingCluster,
):
    # Correct settings give no warning, and neither does n4, which has no journal.
    assert cluster.peers_warnings("n1", cluster.addresses) == []
    assert cluster.peers_warnings("n4", cluster.addresses) == []
    # A missing member and a wrong address give one warning each.
    lacks_warning, address_warning = cluster.peers_warnings(
        "n1", {"n1": cluster.addresses["n1"], "n2": "elsewhere:1"}
    )
    assert "lacks members: n3" in lacks_warning
    assert f"is elsewhere:1, but n2 was last at {cluster.addresses['n2']}" in address_warning
    # Another node's journal is an error, and an unreadable one only a warning.
    with pytest.raises(ConsensusError, match="belongs to node 'n1', not 'n2'"):
        check_peers("n2", cluster.addresses, str(cluster.folder / "n1"))
    (cluster.folder / "n4").mkdir()
    (cluster.folder / "n4" / "journal.sqlite").write_text("not a journal")
    assert "was not compared" in cluster.peers_warnings("n4", cluster.addresses)[0]


@pytest.mark.parametrize("moved", [("n2", "n3"), ("n1", "n2", "n3")])
async def test_edited_addresses_override_earlier_moves_and_are_stored_in_the_journals(
    cluster: GrowingCluster, moved
):
    old_moves = {}
    for revision, name in enumerate(moved, 1):
        await cluster.move_member(name, revision)
        old_moves[name] = (cluster.addresses[name], revision)
    # Edited settings override the addresses of the earlier moves.
    await cluster.stop_all()
    cluster.addresses = {name: f"127.0.0.1:{free_port()}" for name in cluster.addresses}
    await cluster.start_and_commit("n1", "n2", "n3")
    for node in cluster.nodes.values():  # as the state machine does when it replays the moves
        for name, (old_address, revision) in old_moves.items():
            node.set_address(name, old_address, revision)
        assert all(peer.address == cluster.addresses[peer.name] for peer in node.status().peers)
    await cluster.stop_all()
    # Each node lists only itself, so the other addresses must come from its journal.
    cluster.peers_settings = {name: {name: address} for name, address in cluster.addresses.items()}
    await cluster.start_and_commit("n1", "n2", "n3")


async def test_a_founder_that_lost_its_journal_and_lists_only_itself_exits(cluster: GrowingCluster):
    await cluster.stop_node("n1")
    shutil.rmtree(cluster.folder / "n1")
    cluster.peers_settings["n1"] = {"n1": cluster.addresses["n1"]}
    await cluster.start_node("n1", cluster_id="second")
    await until(lambda: cluster.fatal_errors)
    assert cluster.fatal_errors.keys() == {"n1"}
    assert "list all members in node.peers" in cluster.fatal_errors["n1"]
