"""Member moves between real nodes: how a new address spreads, and the old process is excluded.

A move gives a Raft member a new address, as {name: (revision, address)}. It overrides the peer
table in the settings. `set_address` tells one node of a move, and nodes pass moves on in their
pings and in the hello, the first message on a connection. `running_lone_member` runs only n1, and
the test connects to it as n2.

A *journal* is a node's Raft state on disk, and its `notes` are named values beside the log. A
*link* is the connection between two nodes.
"""

import asyncio
import contextlib
import json
import logging

import pytest

from coordinator.consensus.patches.membership import MembershipChanges
from coordinator.consensus.transport.handshake import Hello, Rejection
from tests.consensus.cluster import Cluster, connected_peers, node_class_without
from tests.consensus.transport.lone_member import hello_from, running_lone_member
from tests.ports import free_port
from tests.waiting import until

REVISION = 7
"""Orders moves. With one move in a test, its value is arbitrary."""


class MovableCluster(Cluster):
    """A cluster in which each node has its own peer table."""

    def __init__(self, size=3, **settings):
        super().__init__(size, **settings)
        self.tables = {name: dict(self.addresses) for name in self.addresses}

    def config(self, name, **changes):
        return super().config(name, peers=self.tables[name], **changes)

    def configure_new_address(self, name):
        """Put a free address in the member's own table, for its next process, and return it."""
        address = free_address()
        self.tables[name] = {**self.tables[name], name: address}
        return address

    async def stop_and_move(self, name):
        """Stop a member and tell all other nodes its new address, as their state machines would."""
        await self.stop_node(name)
        address = self.configure_new_address(name)
        for node in self.nodes.values():
            node.set_address(name, address, revision=REVISION)
        return address


@contextlib.asynccontextmanager
async def movable_cluster(**settings):
    async with MovableCluster(**settings) as cluster:
        for name in cluster.addresses:
            await cluster.start_node(name)
        await cluster.wait_for_leader()
        yield cluster


def free_address():
    return f"127.0.0.1:{free_port()}"


async def wait_until_voting(node):
    """A node that starts empty reports the role "follower" only once it has caught up."""
    await until(lambda: node.status().role == "follower")


async def make_leader(cluster, name):
    leader = await cluster.wait_for_leader()
    if leader.config.name != name:
        await leader.transfer_leadership(name)
        await until(lambda: cluster.leader() is cluster.nodes[name])


@contextlib.asynccontextmanager
async def continuous_writes(node):
    """Write continuously and collect the results. The first failure fails the test."""
    acknowledged = []

    async def write():
        while True:
            acknowledged.append(await node.propose(b"x", timeout_s=10.0))
            await asyncio.sleep(0.001)

    writing = [asyncio.create_task(write()) for _ in range(4)]
    try:
        yield acknowledged
        assert not any(task.done() for task in writing)
    finally:
        for task in writing:
            task.cancel()
        outcomes = await asyncio.gather(*writing, return_exceptions=True)
        assert all(isinstance(outcome, asyncio.CancelledError) for outcome in outcomes), outcomes


@pytest.mark.parametrize("replaced", ["n1", "n3"], ids=["lowest name", "highest name"])
async def test_a_member_is_replaced_at_a_new_address_under_load_without_a_failed_write(replaced):
    async with movable_cluster() as cluster:
        await make_leader(cluster, "n2")
        async with continuous_writes(cluster.nodes["n2"]) as acknowledged:
            await until(lambda: len(acknowledged) > 50)
            address = await cluster.stop_and_move(replaced)
            await cluster.start_node(replaced)
            await wait_until_voting(cluster.nodes[replaced])
            count_at_return = len(acknowledged)
            await until(lambda: len(acknowledged) > count_at_return + 50)
        all_values = cluster.machines["n2"].values
        await until(lambda: cluster.machines[replaced].values == all_values)
        peers = {peer.name: peer for peer in cluster.nodes["n2"].status().peers}
        assert peers[replaced].address == address
        assert peers[replaced].connected


async def test_a_member_with_a_journal_is_replaced_by_an_empty_one_at_a_new_address(tmp_path):
    async with MovableCluster(size=3) as cluster:
        for name in cluster.addresses:
            await cluster.start_node(name, storage_dir=str(tmp_path / name))
        await make_leader(cluster, "n2")
        await cluster.nodes["n2"].propose(b"before")
        await cluster.stop_and_move("n1")
        await cluster.start_node("n1", storage_dir=str(tmp_path / "n1-anew"))
        await wait_until_voting(cluster.nodes["n1"])
        await cluster.nodes["n2"].propose(b"after")
        await until(lambda: cluster.machines["n1"].values == ["before", "after"])
        # The others restart from their journals, whose address overrides their peer tables.
        for name in ("n2", "n3"):
            await cluster.stop_node(name)
            await cluster.start_node(name, storage_dir=str(tmp_path / name))
            await until(lambda name=name: "n1" in connected_peers(cluster.nodes[name]))
        leader = await cluster.wait_for_leader()
        await leader.propose(b"at last")  # raises unless the cluster can commit


async def test_a_node_with_an_old_table_learns_from_a_peer_where_a_member_is():
    """n1 has moved. n3, which dials it, restarts empty with an outdated peer table."""
    async with movable_cluster() as cluster:
        await make_leader(cluster, "n2")
        address = await cluster.stop_and_move("n1")
        await cluster.start_node("n1")
        await wait_until_voting(cluster.nodes["n1"])
        await cluster.stop_node("n3")
        assert cluster.tables["n3"]["n1"] != address
        returned = await cluster.start_node("n3")
        await wait_until_voting(returned)
        assert connected_peers(returned) == {"n1", "n2"}


async def test_an_already_linked_node_is_notified_of_a_move():
    async with movable_cluster() as cluster:
        await cluster.stop_node("n1")
        address = cluster.configure_new_address("n1")
        cluster.nodes["n2"].set_address("n1", address, revision=REVISION)
        await until(lambda: cluster.nodes["n3"]._links.addresses.lookup("n1") == address)
        await cluster.start_node("n1")
        await until(lambda: "n1" in connected_peers(cluster.nodes["n3"]))


async def test_the_old_process_of_a_moved_member_is_no_longer_a_peer(caplog):
    caplog.set_level(logging.WARNING)
    async with movable_cluster() as cluster:
        await make_leader(cluster, "n2")
        address = cluster.configure_new_address("n3")
        cluster.nodes["n2"].set_address("n3", address, revision=REVISION)
        await until(lambda: "n3" not in connected_peers(cluster.nodes["n1"]))
        old_node = cluster.nodes["n3"]
        await until(lambda: not old_node.status().has_quorum)
        await until(lambda: "is obsolete; stop it" in caplog.text)  # it dialled and was refused
        assert not old_node.status().has_quorum
        await cluster.nodes["n2"].propose(b"x")  # n1 and n2 can still commit
        del cluster.nodes["n3"]  # the cluster forgets the old process, but does not stop it
        try:
            await cluster.start_node("n3")  # while the old process still runs
            await wait_until_voting(cluster.nodes["n3"])
            assert not old_node.status().has_quorum
        finally:
            await old_node.stop()


async def test_without_the_membership_patch_the_old_process_of_a_moved_member_stays_a_peer():
    """`MembershipChanges` is one of our corrections (patches) to the Raft library."""
    async with movable_cluster(node_class=node_class_without(MembershipChanges)) as cluster:
        await make_leader(cluster, "n2")
        address = cluster.configure_new_address("n3")
        cluster.nodes["n2"].set_address("n3", address, revision=REVISION)
        await asyncio.sleep(0.7)  # long enough for the old n3 to notice a loss of its quorum
        assert cluster.nodes["n3"].status().has_quorum


async def test_an_unregistered_address_is_rejected_with_advice():
    async with running_lone_member() as n1:
        reply = await n1.reply_to_hello(hello_from("n2", address=free_address()))
        assert isinstance(reply, Rejection)
        assert "register the move with `shardctl cluster move-member`" in reply.reason


async def test_a_hello_can_announce_its_own_move():
    address = free_address()
    moved = {"n2": (REVISION, address)}
    async with running_lone_member() as n1:
        reply = await n1.reply_to_hello(hello_from("n2", address=address, moved=moved))
        assert isinstance(reply, Hello)
        assert reply.moved == moved


async def test_an_invalid_move_in_a_later_message_closes_the_link():
    async with running_lone_member() as n1:
        n2 = await n1.connect_as_member("n2")
        n2.send_message({"type": "ping", "moved": {"n2": ("not a revision", 1)}})
        await n2.read_until_closed()
        assert not connected_peers(n1.node)


async def test_the_journal_stores_member_moves(tmp_path):
    address = free_address()
    async with Cluster(size=3, storage_dir=str(tmp_path / "n1")) as cluster:
        node = await cluster.start_node("n1")
        node.set_address("n3", address, revision=REVISION)
        journal = node._raft.engine.log
        await until(lambda: "moved" in journal.notes and not journal.has_unsynced_changes)
        await cluster.stop_node("n1")
        restarted = await cluster.start_node("n1")
        assert json.loads(restarted._raft.engine.log.notes["moved"]) == {"n3": [REVISION, address]}
        assert restarted._links.addresses.lookup("n3") == address
