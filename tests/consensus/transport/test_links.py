"""Links between real nodes: admission, unidentified clients, timeouts and limits.

A link is the TCP connection between two Raft members. It carries frames with a length prefix, and
the first frame is a hello that names the sender, the recipient and the cluster. In most tests, only
n1 runs and the test connects to it. "Stock" means the unmodified PySyncObj library, and a patch is
one of our corrections to it.
"""

import asyncio
import contextlib
import pickle
import random
import struct
from unittest.mock import Mock

import pytest
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.pickle import dumps as stock_dumps

from coordinator.consensus import ConsensusConfig, ConsensusError, ConsensusNode
from coordinator.consensus.base.codec import Malformed, pack, unpack
from coordinator.consensus.node import PATCHES
from coordinator.consensus.patches.network import LinkKeepalive, PeerAuthentication
from coordinator.consensus.transport.connection import FRAME_COST_BYTES, READ_BUDGET_BYTES, Link
from coordinator.consensus.transport.handshake import (
    Hello,
    Rejection,
    check_hello,
    decode_hello,
    encode_hello,
)
from coordinator.runtime.addresses import is_loopback, split_address_lenient
from tests.consensus.cluster import Cluster, ListMachine, running_cluster
from tests.ports import free_ports
from tests.waiting import until

MEMBERS = {"n1": "127.0.0.1:1", "n2": "127.0.0.1:2", "n3": "127.0.0.1:3"}


@contextlib.asynccontextmanager
async def lone_member(node_class=ConsensusNode, **settings):
    """n1 of three, the others played by the test."""
    created = Cluster(size=3, node_class=node_class, **settings)
    try:
        await created.start_node("n1")
        yield created
    finally:
        await created.stop_node("n1")


async def connect(nodes, name="n1"):
    host, port = split_address_lenient(nodes.addresses[name])
    return await asyncio.open_connection(host, port)


def framed(data):
    return struct.pack("<I", len(data)) + data


async def read_frame(reader):
    (size,) = struct.unpack("<I", await reader.readexactly(4))
    return await reader.readexactly(size)


async def read_until_closed(reader, timeout_s=5.0):
    async with asyncio.timeout(timeout_s):
        try:
            return await reader.read(-1)
        except ConnectionResetError:
            return b""


async def connect_as_member(nodes, name="n2", to="n1", cluster_id=None):
    """A connection that introduced itself as this member."""
    reader, writer = await connect(nodes)
    writer.write(
        framed(
            encode_hello(Hello(name=name, to=to, cluster_id=cluster_id, api_url=f"http://{name}"))
        )
    )
    return reader, writer


class Poison:
    def __reduce__(self):
        return (pytest.fail, ("a stranger's pickle was executed",))


@pytest.mark.parametrize(
    "greeting",
    [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        b"\xff" * 64,
        framed(b"\xff" * 64),
        framed(pack({"type": "ping"})),
        framed(pack({"type": "request_vote", "term": 9, "last_log_index": 9, "last_log_term": 9})),
        framed(stock_dumps("127.0.0.1:2")),
        framed(pickle.dumps(Poison())),
        framed(stock_dumps(["status", []])),
    ],
    ids=["http", "bytes", "frame", "ping", "vote", "stock hello", "pickle", "stock admin"],
)
async def test_an_unknown_client_is_disconnected_without_a_response(greeting):
    async with lone_member() as nodes:
        reader, writer = await connect(nodes)
        writer.write(greeting)
        assert await read_until_closed(reader) == b""
        writer.close()
        assert nodes.nodes["n1"].status().term == 0


async def test_a_stock_pysyncobj_node_cannot_connect():
    async with lone_member() as nodes:
        own = f"127.0.0.1:{free_ports(1)[0]}"
        settings = {"autoTick": False, "connectionRetryTime": 0.0}
        stock = SyncObj(own, [nodes.addresses["n1"]], SyncObjConf(**settings))
        try:
            for _ in range(100):
                stock.doTick(0.0)
                await asyncio.sleep(0.01)
            assert stock._getLeader() is None
            status = nodes.nodes["n1"].status()
            # unchanged: a new log has one placeholder.
            assert (status.term, status.log_entries, status.has_quorum) == (0, 1, False)
        finally:
            stock.destroy()


async def test_an_unknown_client_that_sends_nothing_is_closed_in_time():
    async with lone_member() as nodes:
        reader, writer = await connect(nodes)
        started = asyncio.get_running_loop().time()
        assert await read_until_closed(reader) == b""
        # The handshake timeout is 3 s.
        assert 2.0 < asyncio.get_running_loop().time() - started < 4.5
        writer.close()


async def test_the_oldest_unknown_client_is_evicted_so_members_can_connect():
    async with lone_member() as nodes:
        outsiders = [await connect(nodes) for _ in range(9)]  # one more than the limit
        assert await read_until_closed(outsiders[0][0], timeout_s=1.0) == b""
        reader, writer = await connect_as_member(nodes)
        assert decode_hello(await read_frame(reader)).name == "n1"
        for _, outsider in [*outsiders, (reader, writer)]:
            outsider.close()


async def test_a_member_is_greeted_and_counts_as_connected():
    async with lone_member() as nodes:
        reader, writer = await connect_as_member(nodes)
        assert decode_hello(await read_frame(reader)) == Hello(
            name="n1",
            to="n2",
            cluster_id=None,
            api_url="http://n1.example",
            address=nodes.addresses["n1"],
        )
        node = nodes.nodes["n1"]
        (peer,) = [p for p in node.status().peers if p.name == "n2"]
        assert (peer.connected, peer.api_url) == (True, "http://n2")
        assert any(peer.connected for peer in node.status().peers)
        writer.close()
        await until(lambda: not any(peer.connected for peer in node.status().peers))


async def test_a_newer_connection_of_a_member_replaces_the_older():
    async with lone_member() as nodes:
        old_reader, old_writer = await connect_as_member(nodes)
        await read_frame(old_reader)
        reader, writer = await connect_as_member(nodes)
        await read_frame(reader)
        await read_until_closed(old_reader, timeout_s=1.0)
        assert any(peer.connected for peer in nodes.nodes["n1"].status().peers)
        old_writer.close()
        writer.close()


async def test_one_malformed_message_ends_the_link_of_a_member():
    async with lone_member() as nodes:
        reader, writer = await connect_as_member(nodes)
        await read_frame(reader)
        writer.write(framed(pack({"type": "append_entries", "term": "x"})))
        await read_until_closed(reader)
        assert not any(peer.connected for peer in nodes.nodes["n1"].status().peers)
        writer.close()


async def test_a_frame_above_the_limit_ends_the_link_before_it_is_read():
    async with lone_member() as nodes:
        reader, writer = await connect_as_member(nodes)
        await read_frame(reader)
        writer.write(struct.pack("<I", (8 << 20) + 1))  # announces one byte too many
        await read_until_closed(reader)
        writer.close()


async def test_a_failing_message_closes_only_its_link(caplog):
    async with lone_member() as nodes:
        links = nodes.nodes["n1"]._links

        def raising(_peer, _message):
            raise ZeroDivisionError

        links._on_message = raising
        reader, writer = await connect_as_member(nodes)
        await read_frame(reader)
        writer.write(framed(pack({"type": "admitted"})))
        await read_until_closed(reader)
        assert any(r.message.startswith("message_failed") for r in caplog.records)
        writer.close()
        new_reader, writer = await connect_as_member(nodes)
        assert decode_hello(await read_frame(new_reader)).name == "n1"
        writer.close()


async def test_a_member_that_does_not_read_is_congested_and_then_loses_its_link():
    async with lone_member() as nodes:
        reader, writer = await connect_as_member(nodes)
        await read_frame(reader)
        writer.transport.pause_reading()
        links = nodes.nodes["n1"]._links
        frame = b"x" * (1 << 20)
        for _ in range(200):
            links.send({"n2": [frame]})
            if links.is_congested("n2"):
                break
        assert links.is_congested("n2")
        assert "n2" in links.up
        for _ in range(40):  # 40 MiB more exceeds the write buffer limit
            links.send({"n2": [frame]})
        assert "n2" not in links.up
        assert not links.is_congested("n2")
        writer.close()


def node_class_without_patches(*left_out):
    class Composed(ConsensusNode):
        patches = tuple(patch for patch in PATCHES if patch not in left_out)

    return Composed


async def is_connected_after_silence(node_class, wait_s):
    async with lone_member(node_class=node_class) as nodes:
        reader, writer = await connect_as_member(nodes)
        await read_frame(reader)
        await asyncio.sleep(wait_s)
        is_connected = any(peer.connected for peer in nodes.nodes["n1"].status().peers)
        writer.close()
        return is_connected


async def test_a_silent_link_is_dead_after_a_second_only_with_the_keepalive_patch():
    assert not await is_connected_after_silence(ConsensusNode, 1.4)
    assert await is_connected_after_silence(node_class_without_patches(LinkKeepalive), 1.4)


async def test_an_idle_link_carries_pings():
    async with lone_member() as nodes:
        reader, writer = await connect_as_member(nodes)
        await read_frame(reader)
        kinds = [unpack(await read_frame(reader))["type"] for _ in range(8)]
        assert "ping" in kinds
        writer.close()


async def reply_to_hello(nodes, **hello):
    reader, writer = await connect_as_member(nodes, **hello)
    reply = decode_hello(await read_frame(reader))
    writer.close()
    return reply


async def test_another_cluster_is_refused_with_advice_only_with_the_authentication_patch():
    async with lone_member() as nodes:
        nodes.nodes["n1"].set_cluster_id("mine")
        reply = await reply_to_hello(nodes, cluster_id="other")
        assert isinstance(reply, Rejection)
        assert "restart the node" in reply.reason
        assert isinstance(await reply_to_hello(nodes, cluster_id=None), Hello)
        assert isinstance(await reply_to_hello(nodes, cluster_id="mine"), Hello)
    async with lone_member(node_class=node_class_without_patches(PeerAuthentication)) as nodes:
        nodes.nodes["n1"].set_cluster_id("mine")
        assert isinstance(await reply_to_hello(nodes, cluster_id="other"), Hello)


async def test_a_link_to_another_cluster_closes_once_the_own_id_is_known():
    async with lone_member() as nodes:
        reader, writer = await connect_as_member(nodes, cluster_id="other")
        await read_frame(reader)
        nodes.nodes["n1"].set_cluster_id("mine")
        await read_until_closed(reader)
        writer.close()


@pytest.mark.parametrize(
    ("hello", "reason"),
    [
        (Hello(name="n2", to="n3", cluster_id=None, api_url=""), "this is n1, not n3"),
        (Hello(name="n9", to="n1", cluster_id=None, api_url=""), "n9 is not a configured peer"),
        (Hello(name="n1", to="n1", cluster_id=None, api_url=""), "n1 is not a configured peer"),
    ],
    ids=["meant for another", "unknown", "itself"],
)
def test_an_invalid_hello_is_rejected(hello, reason):
    rejection = check_hello(hello, own_name="n1", members=MEMBERS, cluster_id=None)
    assert rejection is not None
    assert rejection.reason.startswith(reason)


@pytest.mark.parametrize("field", ["name", "to", "api_url", "address"])
def test_a_hello_cannot_inject_newlines_into_headers_or_logs(field):
    fields = {
        **unpack(encode_hello(Hello(name="n2", to="n1", cluster_id=None, api_url=""))),
        field: "http://n2\r\nX-Evil: 1",
    }
    with pytest.raises(Malformed):
        decode_hello(pack(fields))


def test_a_hello_of_another_format_is_rejected_with_both_versions():
    fields = {
        **unpack(encode_hello(Hello(name="n2", to="n1", cluster_id=None, api_url=""))),
        "format": 99,
    }
    reply = decode_hello(pack(fields))
    assert reply == Rejection("format 99 is not supported; expected 1")


@pytest.mark.parametrize("address", ["10.0.0.1:7071", "0.0.0.0:7071", "example.org:7071"])
async def test_a_plaintext_port_off_loopback_is_refused_at_the_start(address):
    config = ConsensusConfig(name="n1", peers={"n1": address}, api_url="")
    node = ConsensusNode(config, ListMachine(), rng=random.Random(1))
    with pytest.raises(ConsensusError, match="not on loopback"):
        await node.start()


async def test_insecure_allows_a_port_off_loopback():
    created = Cluster(size=1, insecure=True)
    (_, port) = split_address_lenient(created.addresses["n1"])
    created.addresses["n1"] = f"0.0.0.0:{port}"
    try:
        await created.start_node("n1")
        await created.wait_for_leader()
    finally:
        await created.stop_node("n1")


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("127.0.0.1", True),
        ("127.9.9.9", True),
        ("::1", True),
        ("localhost", True),
        ("0.0.0.0", False),
        ("::", False),
        ("10.1.1.1", False),
        ("localhost.evil.org", False),
    ],
)
def test_only_local_addresses_count_as_loopback(host, expected):
    assert is_loopback(host) is expected


def test_addresses_have_a_host_and_a_port():
    assert split_address_lenient("127.0.0.1:7071") == ("127.0.0.1", 7071)
    assert split_address_lenient("[::1]:7071") == ("::1", 7071)
    for invalid in ("", "host", ":7071", "host:", "host:x", "host:70000"):
        with pytest.raises(ValueError, match="host:port"):
            split_address_lenient(invalid)


async def test_links_reconnect_after_the_listener_restarts():
    async with running_cluster() as c:
        await c.wait_for_leader()
        await c.stop_node("n1")
        await asyncio.sleep(0.3)
        returned = await c.start_node("n1")
        await until(lambda: sum(p.connected for p in returned.status().peers) == 2, 3.0)


class FakeTransport:
    """A transport that records whether reading is paused."""

    def __init__(self):
        self.is_reading = True

    def pause_reading(self):
        self.is_reading = False

    def resume_reading(self):
        self.is_reading = True

    def is_closing(self):
        return False


def idle_link(links):
    """Return an open link, its transport and the messages that it delivered."""
    link, delivered = Link(links, None), []
    link.transport, link.is_up = FakeTransport(), True
    links.deliver = lambda _link, message: delivered.append(message)
    return link, link.transport, delivered


PING = framed(pack({"type": "ping"}))
# A link reads until its budget for one turn (event loop iteration) is used up. A frame costs a
# fixed amount plus its size without the 4-byte prefix.
PINGS_PER_TURN = READ_BUDGET_BYTES // (FRAME_COST_BYTES + len(PING) - 4) + 1


async def test_a_busy_link_yields_to_others_and_loses_no_messages():
    async with lone_member() as nodes:
        link, socket, delivered = idle_link(nodes.nodes["n1"]._links)
        link.data_received(PING * (2 * PINGS_PER_TURN + 1))
        assert (len(delivered), socket.is_reading) == (PINGS_PER_TURN, False)
        link.data_received(PING)  # it was on its way when the reading was paused
        assert len(delivered) == PINGS_PER_TURN
        await asyncio.sleep(0)
        assert (len(delivered), socket.is_reading) == (2 * PINGS_PER_TURN, False)
        await asyncio.sleep(0)
        assert (len(delivered), socket.is_reading) == (2 * PINGS_PER_TURN + 2, True)


async def test_a_large_message_ends_the_turn_of_its_link():
    async with lone_member() as nodes:
        link, socket, delivered = idle_link(nodes.nodes["n1"]._links)
        append = {"type": "append_entries", "term": 1, "commit_index": 1}
        large = framed(pack({**append, "entries": [(b"x" * READ_BUDGET_BYTES, 1, 1)]}))
        link.data_received(large + PING)
        assert (len(delivered), socket.is_reading) == (1, False)
        await asyncio.sleep(0)
        assert (len(delivered), socket.is_reading) == (2, True)


async def test_a_link_closed_while_paused_stays_closed():
    async with lone_member() as nodes:
        link, socket, delivered = idle_link(nodes.nodes["n1"]._links)
        link.data_received(PING * (PINGS_PER_TURN + 1))
        link.transport = None
        await asyncio.sleep(0)
        assert not socket.is_reading
        assert len(delivered) == PINGS_PER_TURN


async def test_a_link_is_closed_if_its_dial_times_out_after_it_has_connected(monkeypatch):
    were_closed = []

    async def connect_too_late(make_link, _host, _port):
        link = make_link()
        link.connection_made(Mock())
        asyncio.get_running_loop().call_soon(lambda: were_closed.append(link.closed.done()))
        raise TimeoutError

    monkeypatch.setattr(asyncio.get_running_loop(), "create_connection", connect_too_late)
    async with lone_member():
        await until(lambda: were_closed)
    assert all(were_closed)
