"""Adding, removing and moving Raft members, with real nodes, journals and mutual TLS.

Each test starts with a cluster that n1 founded alone and that n2 and n3 then joined. A node stores
the member list in its journal, so the `node.peers` of its settings file may be outdated. A move
gives a member a new address.
"""

import shutil
from dataclasses import replace

import pytest

from coordinator.consensus import ConsensusError, check_peers
from tests.consensus.certs import peer_certificates
from tests.consensus.cluster import Cluster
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
        super().__init__(1)
        self.folder = folder
        self.peers_settings = {}
        """By node, its `peers` where they differ from `addresses`."""
        self.fatal = {}

    def config(self, name):
        return replace(
            super().config(name),
            peers=dict(self.peers_settings.get(name, self.addresses)),
            certificates=peer_certificates(self.folder / "certs", name),
            storage_dir=str(self.folder / name),
        )

    async def start_node(self, name, cluster_id="first"):
        node = await super().start_node(name)
        node.set_cluster_id(cluster_id)
        node.on_fatal = lambda reason: self.fatal.update({name: reason})
        return node

    async def stop_all(self):
        for name in list(self.nodes):
            await self.stop_node(name)

    async def start_all(self, *names):
        for name in names:
            await self.start_node(name)
        await until(
            lambda: all(
                sum(peer.connected for peer in node.status().peers) == len(names) - 1
                for node in self.nodes.values()
            )
        )
        await (await self.wait_for_leader()).propose(b"started")

    async def move(self, name, revision):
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

    async def add(self, name):
        """Add and start a member, then commit its name as a value."""
        self.addresses[name] = f"127.0.0.1:{free_port()}"
        leader = await self.wait_for_leader()
        await leader.change_members(leader.plan_add(name, self.addresses[name]))
        await leader.confirm_leadership()
        node = await self.start_node(name)
        await until(lambda: node.status().role == "follower")
        await (await self.wait_for_leader()).propose(name.encode())


@pytest.fixture
async def three_members(tmp_path):
    make_certificates(tmp_path / "certs", "n1", "n2", "n3", "n4")
    created = GrowingCluster(tmp_path)
    try:
        await created.start_node("n1")
        await created.add("n2")
        await created.add("n3")
        yield created
    finally:
        await created.stop_all()


async def test_a_grown_cluster_restarts_at_edited_addresses_without_its_founder(three_members):
    for name in list(three_members.nodes):
        await three_members.stop_node(name)
        three_members.addresses[name] = f"127.0.0.1:{free_port()}"
    await three_members.start_node("n2")
    await three_members.start_node("n3")
    # Each of the two `add` calls wrote a value.
    assert await (await three_members.wait_for_leader()).propose(b"third") == 3


async def test_removed_nodes_exit_even_if_they_were_down(three_members):
    leader = await three_members.wait_for_leader()
    absent, running = (node.config.name for node in three_members.followers())
    await three_members.stop_node(absent)
    await leader.change_members(leader.plan_remove(absent))
    await leader.change_members(leader.plan_remove(running))
    term = await leader.confirm_leadership()
    await three_members.start_node(absent)
    for name in (running, absent):
        assert "was removed from the cluster" in await until(
            lambda name=name: three_members.fatal.get(name)
        )
        await three_members.stop_node(name)
        with pytest.raises(ConsensusError, match="was removed from the cluster"):
            await three_members.start_node(name)
        with pytest.raises(ConsensusError, match="was removed from the cluster"):
            three_members.peers_warnings(name, three_members.addresses)
    assert await leader.confirm_leadership() == term


async def test_settings_that_list_a_removed_member_give_a_warning(three_members, caplog):
    leader = await three_members.wait_for_leader()
    three_members.addresses["n4"] = f"127.0.0.1:{free_port()}"
    await leader.change_members(leader.plan_add("n4", three_members.addresses["n4"]))
    await leader.change_members(leader.plan_remove("n4"))
    # Wait until every journal records the removal.
    await until(
        lambda: all(
            three_members.peers_warnings(name, three_members.addresses)
            for name in three_members.nodes
        )
    )
    await three_members.stop_all()
    caplog.clear()
    await three_members.start_all("n1", "n2", "n3")
    assert caplog.text.count("lists nodes that are not members: n4") == 3  # once per node


async def test_check_peers_compares_the_settings_with_the_journal_of_a_running_node(three_members):
    # Correct settings give no warning, and neither does n4, which has no journal.
    assert (
        three_members.peers_warnings("n1", three_members.addresses)
        == three_members.peers_warnings("n4", three_members.addresses)
        == []
    )
    # A missing member and a wrong address give one warning each.
    lacks, moved = three_members.peers_warnings(
        "n1", {"n1": three_members.addresses["n1"], "n2": "elsewhere:1"}
    )
    assert "lacks members: n3" in lacks
    assert f"is elsewhere:1, but n2 was last at {three_members.addresses['n2']}" in moved
    # Another node's journal is an error, and an unreadable one only a warning.
    with pytest.raises(ConsensusError, match="belongs to node 'n1', not 'n2'"):
        check_peers("n2", three_members.addresses, str(three_members.folder / "n1"))
    (three_members.folder / "n4").mkdir()
    (three_members.folder / "n4" / "journal.sqlite").write_text("not a journal")
    assert "was not compared" in three_members.peers_warnings("n4", three_members.addresses)[0]


@pytest.mark.parametrize("moved", [("n2", "n3"), ("n1", "n2", "n3")])
async def test_all_nodes_get_new_addresses_after_moves(three_members, moved):
    old_moves = {}
    for revision, name in enumerate(moved, 1):
        await three_members.move(name, revision)
        old_moves[name] = (three_members.addresses[name], revision)
    # Edited settings override the addresses of the earlier moves.
    await three_members.stop_all()
    three_members.addresses = {name: f"127.0.0.1:{free_port()}" for name in three_members.addresses}
    await three_members.start_all("n1", "n2", "n3")
    for node in three_members.nodes.values():  # as the state machine does when it replays the moves
        for name, move in old_moves.items():
            node.set_address(name, *move)
        assert all(
            peer.address == three_members.addresses[peer.name] for peer in node.status().peers
        )
    await three_members.stop_all()
    # Each node lists only itself, so the other addresses must come from its journal.
    three_members.peers_settings = {
        name: {name: address} for name, address in three_members.addresses.items()
    }
    await three_members.start_all("n1", "n2", "n3")


async def test_a_founder_that_lost_its_journal_and_lists_only_itself_exits(three_members):
    await three_members.stop_node("n1")
    shutil.rmtree(three_members.folder / "n1")
    three_members.peers_settings["n1"] = {"n1": three_members.addresses["n1"]}
    await three_members.start_node("n1", cluster_id="second")
    await until(lambda: three_members.fatal)
    assert three_members.fatal.keys() == {"n1"}
    assert "list all members in node.peers" in three_members.fatal["n1"]
