"""Member moves: how a new address spreads, and how the old process is excluded.

A move gives a Raft member a new address, as {name: (revision, address)}. It overrides the peer
table in the settings, and the highest revision wins; the 7 in most tests is arbitrary. Moves spread
in the hello, the first message on a link between two nodes. `Addresses.learn` returns the members
whose address changed.

`Addresses(own name, peer table, stored moves)` is one node's view. Its `moved` holds the moves that
it knows, and `check` returns None or the reason why a peer's address is refused. With real nodes,
`set_address` tells a node of a move, `propose` commits a write, and `_links.up` holds the connected
peers. A node reports the role "follower" only once it has caught up and may vote. `lone_member`
runs only n1, and the test connects to it as n2.
"""

import asyncio
import contextlib
import json
import logging

import pytest

from coordinator.consensus import ConsensusConfig, ConsensusError, ConsensusNode
from coordinator.consensus.base.codec import Malformed, pack
from coordinator.consensus.node import PATCHES
from coordinator.consensus.patches.membership import MembershipChanges
from coordinator.consensus.transport.addresses import MOVED_MAX, Addresses, decode_moved
from coordinator.consensus.transport.handshake import (
    Hello,
    Rejection,
    check_formats,
    decode_hello,
    encode_hello,
)
from tests.consensus.cluster import Cluster
from tests.consensus.transport.test_links import (
    connect,
    framed,
    lone_member,
    read_frame,
    read_until_closed,
)
from tests.ports import free_ports
from tests.waiting import until

TABLE = {"n1": "a:1", "n2": "b:2", "n3": "c:3"}


def address_book(stored=None):
    return Addresses("n1", TABLE, stored)


def test_the_configured_address_applies_until_a_newer_revision():
    addresses = address_book()
    assert addresses.lookup("n2") == "b:2"
    assert addresses.learn({"n2": (7, "d:4")}) == ["n2"]
    assert addresses.lookup("n2") == "d:4"
    assert addresses.learn({"n2": (6, "e:5")}) == []
    assert addresses.learn({"n2": (7, "e:5")}) == []
    assert addresses.lookup("n2") == "d:4"
    assert addresses.learn({"n2": (8, "b:2")}) == ["n2"]
    assert addresses.lookup("n2") == "b:2"


def test_a_move_to_the_configured_address_is_recorded_without_effect():
    addresses = address_book()
    assert addresses.learn({"n2": (7, "b:2")}) == []
    assert addresses.moved == {"n2": (7, "b:2")}


def test_a_move_of_an_unknown_member_is_ignored():
    addresses = address_book()
    assert addresses.learn({"n9": (7, "d:4")}) == []
    assert addresses.moved == {}


def test_only_the_moved_process_can_edit_its_address_and_peers_need_the_same_edit():
    """n1 moved from a:1 to d:4. Then both its old and new process restart with e:5 configured."""
    replaced, successor = address_book(), Addresses("n1", TABLE | {"n1": "d:4"}, None)
    for addresses in (replaced, successor):
        addresses.learn({"n1": (7, "d:4")})
    edited = TABLE | {"n1": "e:5"}
    replaced, successor = (
        Addresses("n1", edited, addresses.to_json()) for addresses in (replaced, successor)
    )
    replaced.claim_own_address()
    successor.claim_own_address()
    # Only the process that ran at the moved address announces e:5.
    assert (replaced.moved, successor.moved) == ({}, {"n1": (7, "e:5")})
    # A peer accepts e:5 only if its own settings say so and it knows no newer move.
    for table, revision, expected in ((edited, 7, "e:5"), (TABLE, 7, "d:4"), (edited, 8, "d:4")):
        peer = Addresses("n2", table, json.dumps({"n1": (revision, "d:4")}))
        peer.learn(successor.moved)
        assert peer.lookup("n1") == expected


def test_moves_round_trip_through_json():
    addresses = address_book()
    addresses.learn({"n2": (7, "d:4")})
    assert address_book(addresses.to_json()).lookup("n2") == "d:4"


def test_only_the_latest_address_is_accepted():
    addresses = address_book()
    assert addresses.check("n2", "b:2") is None
    assert "node.peers must match" in addresses.check("n2", "d:4")
    addresses.learn({"n2": (7, "d:4")})
    assert addresses.check("n2", "d:4") is None
    assert "is obsolete; stop it" in addresses.check("n2", "b:2")


@pytest.mark.parametrize(
    "message",
    [
        None,
        [],
        {"n1": None},
        {"n1": (1,)},
        {"n1": (0, "a:1")},
        {"n1": (1 << 63, "a:1")},
        {"n1": (True, "a:1")},
        {"n1": (1, "")},
        {"n1": (1, "a" * 262)},  # the limit is 261 characters
        {"n1": (1, b"a:1")},
        {b"n1": (1, "a:1")},
        {str(number): (1, "a:1") for number in range(MOVED_MAX + 1)},
    ],
)
def test_received_moves_are_validated(message):
    with pytest.raises(Malformed):
        decode_moved(message)


def test_a_hello_with_every_move_fits_the_handshake():
    moved = {f"{number:063}": (1 << 61, "h" * 261) for number in range(MOVED_MAX)}
    hello = Hello(
        name="n" * 63,
        to="m" * 63,
        cluster_id="c" * 36,
        api_url="u" * 512,
        address="a" * 261,
        moved=moved,
        formats=(1, 2),
    )
    encoded = encode_hello(hello)
    assert len(encoded) < 16 << 10  # the size limit of a hello
    assert decode_hello(encoded) == hello


@pytest.mark.parametrize(
    "formats", [None, 1, (1,), (0, 1), (2, 1), (1, 1 << 17), (True, 1), (1, "2")]
)
def test_a_hello_with_an_invalid_format_range_is_malformed(formats):
    with pytest.raises(Malformed):
        decode_hello(
            pack(
                {
                    "magic": "shard-coordinator-raft",
                    "format": 1,
                    "name": "n1",
                    "to": "n2",
                    "cluster_id": None,
                    "api_url": "",
                    "address": "",
                    "moved": {},
                    "formats": formats,
                }
            )
        )


def test_a_member_reads_the_format_in_force_or_is_refused_with_advice():
    """`formats` is the (oldest, newest) log format that a peer reads. 0 in force means none yet."""

    def check(formats, in_force):
        return check_formats(
            Hello(name="n2", to="n1", cluster_id=None, api_url="", formats=formats), in_force
        )

    assert (
        check(formats=(1, 1), in_force=0)
        is check(formats=(1, 2), in_force=2)
        is check(formats=(2, 3), in_force=2)
        is check(formats=(5, 6), in_force=0)
        is None
    )
    assert "reads formats 1 to 1, and this cluster uses 2: n2 needs a newer version" in str(
        check(formats=(1, 1), in_force=2)
    )
    assert "n2 needs an older version" in str(check(formats=(3, 4), in_force=2))


# Real nodes.


class MovableCluster(Cluster):
    """A cluster in which each node has its own peer table."""

    def __init__(self, size=3, **settings):
        super().__init__(size, **settings)
        self.tables = {name: dict(self.addresses) for name in self.addresses}

    def config(self, name, **changes):
        return ConsensusConfig(
            name=name,
            api_url=f"http://{name}.example",
            **{"peers": self.tables[name], **self.settings, **changes},
        )

    def move(self, name):
        """A free address, in the table of this member only, as for a new process."""
        address = f"127.0.0.1:{free_ports(1)[0]}"
        self.tables[name] = {**self.tables[name], name: address}
        return address


@contextlib.asynccontextmanager
async def movable_cluster(size=3, **settings):
    created = MovableCluster(size, **settings)
    try:
        for name in created.addresses:
            await created.start_node(name)
        await created.wait_for_leader()
        yield created
    finally:
        await asyncio.gather(*(node.stop() for node in created.nodes.values()))


async def make_leader(nodes, name):
    leader = await nodes.wait_for_leader()
    if leader.config.name != name:
        await leader.transfer_leadership(name)
        await until(lambda: nodes.leader() is nodes.nodes[name])


@contextlib.asynccontextmanager
async def continuous_writes(node):
    """Write continuously and count acknowledgements. The first failure fails the test."""
    count = [0]

    async def write():
        while True:
            await node.propose(b"x", timeout_s=10.0)
            count[0] += 1
            await asyncio.sleep(0.001)

    writing = [asyncio.create_task(write()) for _ in range(4)]
    try:
        yield count
        assert not any(task.done() for task in writing)
    finally:
        for task in writing:
            task.cancel()
        outcomes = await asyncio.gather(*writing, return_exceptions=True)
        assert all(isinstance(outcome, asyncio.CancelledError) for outcome in outcomes), outcomes


@pytest.mark.parametrize("replaced", ["n1", "n3"], ids=["dialled by all", "dials all"])
async def test_a_member_is_replaced_at_a_new_address_under_load_without_a_failed_write(replaced):
    async with movable_cluster() as nodes:
        await make_leader(nodes, "n2")
        async with continuous_writes(nodes.nodes["n2"]) as write_count:
            await until(lambda: write_count[0] > 50)
            await nodes.stop_node(replaced)
            address = nodes.move(replaced)
            for node in nodes.nodes.values():  # as the replicated state machine would
                node.set_address(replaced, address, revision=7)
            await nodes.start_node(replaced)
            await until(lambda: nodes.nodes[replaced].status().role == "follower")
            at = write_count[0]
            await until(lambda: write_count[0] > at + 50)
        total = nodes.machines["n2"].values
        await until(lambda: nodes.machines[replaced].values == total)
        peers = {peer.name: peer for peer in nodes.nodes["n2"].status().peers}
        assert peers[replaced].address == address
        assert peers[replaced].connected


async def test_a_member_with_a_journal_is_replaced_by_an_empty_one_at_a_new_address(tmp_path):
    created = MovableCluster(size=3)
    try:
        for name in created.addresses:
            await created.start_node(name, storage_dir=str(tmp_path / name))
        await make_leader(created, "n2")
        await created.nodes["n2"].propose(b"before")
        await created.stop_node("n1")
        address = created.move("n1")
        for node in created.nodes.values():
            node.set_address("n1", address, revision=7)
        await created.start_node("n1", storage_dir=str(tmp_path / "n1-anew"))
        await until(lambda: created.nodes["n1"].status().role == "follower")
        await created.nodes["n2"].propose(b"after")
        await until(lambda: created.machines["n1"].values == ["before", "after"])
        # The others restart from their journals, whose address overrides their peer tables.
        for name in ("n2", "n3"):
            await created.stop_node(name)
            await created.start_node(name, storage_dir=str(tmp_path / name))
            await until(lambda name=name: "n1" in created.nodes[name]._links.up)
        leader = await created.wait_for_leader()
        await leader.propose(b"at last")
    finally:
        await asyncio.gather(*(node.stop() for node in created.nodes.values()))


async def test_a_node_with_an_old_table_learns_from_a_peer_where_a_member_is():
    """n1 has moved. n3, which dials it, restarts empty with an outdated peer table."""
    async with movable_cluster() as nodes:
        await make_leader(nodes, "n2")
        await nodes.stop_node("n1")
        address = nodes.move("n1")
        for node in nodes.nodes.values():
            node.set_address("n1", address, revision=7)
        await nodes.start_node("n1")
        await until(lambda: nodes.nodes["n1"].status().role == "follower")
        await nodes.stop_node("n3")
        assert nodes.tables["n3"]["n1"] != address
        returned = await nodes.start_node("n3")
        await until(lambda: returned.status().role == "follower")
        assert {peer.name for peer in returned.status().peers if peer.connected} == {"n1", "n2"}


async def test_an_already_linked_node_is_notified_of_a_move():
    async with movable_cluster() as nodes:
        await nodes.stop_node("n1")
        address = nodes.move("n1")
        nodes.nodes["n2"].set_address("n1", address, revision=7)
        await until(lambda: nodes.nodes["n3"]._links.addresses.lookup("n1") == address)
        await nodes.start_node("n1")
        await until(lambda: "n1" in nodes.nodes["n3"]._links.up)


async def test_the_old_process_of_a_moved_member_is_no_longer_a_peer(caplog):
    caplog.set_level(logging.WARNING)
    async with movable_cluster() as nodes:
        await make_leader(nodes, "n2")
        address = nodes.move("n3")
        nodes.nodes["n2"].set_address("n3", address, revision=7)
        await until(lambda: "n3" not in nodes.nodes["n1"]._links.up)
        old_node = nodes.nodes["n3"]
        await until(lambda: not old_node.status().has_quorum)
        await asyncio.sleep(0.7)  # it dials twice a second at least
        assert not old_node.status().has_quorum
        assert "is obsolete; stop it" in caplog.text
        await nodes.nodes["n2"].propose(b"x")
        del nodes.nodes["n3"]
        try:
            await nodes.start_node("n3")  # while the old process still runs
            await until(lambda: nodes.nodes["n3"].status().role == "follower")
            assert not old_node.status().has_quorum
        finally:
            await old_node.stop()


async def test_without_the_membership_patch_the_old_process_of_a_moved_member_stays_a_peer():
    class Ungated(ConsensusNode):
        patches = tuple(patch for patch in PATCHES if patch is not MembershipChanges)

    async with movable_cluster(node_class=Ungated) as nodes:
        await make_leader(nodes, "n2")
        nodes.nodes["n2"].set_address("n3", nodes.move("n3"), revision=7)
        await asyncio.sleep(0.7)
        assert nodes.nodes["n3"].status().has_quorum


async def test_an_unregistered_address_is_rejected_with_advice():
    async with lone_member() as nodes:
        reader, writer = await connect(nodes)
        hello = Hello(name="n2", to="n1", cluster_id=None, api_url="", address="127.0.0.1:9")
        writer.write(framed(encode_hello(hello)))
        reply = decode_hello(await read_frame(reader))
        assert isinstance(reply, Rejection)
        assert "register the move with `shardctl cluster move-member`" in reply.reason
        writer.close()


async def test_a_hello_can_announce_its_own_move():
    async with lone_member() as nodes:
        reader, writer = await connect(nodes)
        moved = {"n2": (3, "127.0.0.1:9")}
        hello = Hello(
            name="n2", to="n1", cluster_id=None, api_url="", address="127.0.0.1:9", moved=moved
        )
        writer.write(framed(encode_hello(hello)))
        reply = decode_hello(await read_frame(reader))
        assert isinstance(reply, Hello)
        assert reply.moved == moved
        # An invalid move in a later message closes the link.
        writer.write(framed(pack({"type": "ping", "moved": {"n2": ("soon", 1)}})))
        await read_until_closed(reader)
        writer.close()


async def test_the_journal_stores_member_moves(tmp_path):
    created = Cluster(size=3, storage_dir=str(tmp_path / "n1"))
    await created.start_node("n1")
    created.nodes["n1"].set_address("n3", "127.0.0.1:9", revision=7)
    await until(lambda: created.nodes["n1"]._raft.engine.log.notes.get("moved"))
    await asyncio.sleep(0.1)
    await created.stop_node("n1")
    restarted = await created.start_node("n1")
    assert json.loads(restarted._raft.engine.log.notes["moved"]) == {"n3": [7, "127.0.0.1:9"]}
    assert restarted._links.addresses.lookup("n3") == "127.0.0.1:9"
    await created.stop_node("n1")


async def test_the_listen_address_may_differ_from_the_advertised_one():
    created = Cluster(size=2)
    port = created.addresses["n1"].rpartition(":")[2]
    created.addresses["n1"] = f"localhost:{port}"
    try:
        await created.start_node("n1", raft_bind=f"127.0.0.1:{port}")
        await created.start_node("n2")
        await created.wait_for_leader()
    finally:
        await asyncio.gather(*(node.stop() for node in created.nodes.values()))
    # The rule that plaintext needs loopback applies to the listen address.
    node = created.node_class(
        created.config("n1", raft_bind="0.0.0.0:1"),
        created.machines["n1"],
        rng=created.nodes["n1"]._rng,
    )
    with pytest.raises(ConsensusError, match=r"0\.0\.0\.0:1 is not on loopback"):
        await node.start()
