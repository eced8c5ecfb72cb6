"""Links between real nodes: who may connect, unidentified clients, timeouts and limits.

A link is the TCP connection between two Raft members. It carries frames with a length prefix, and
the first frame is a hello that names the sender, the recipient and the cluster. In most tests, only
n1 runs and the test connects to it; `connect_as_member` also checks that n1 accepts the hello.
"Stock" means the unmodified PySyncObj library, and a patch is one of our corrections to it.

`n1.link_policy` holds the node's timeouts and limits. Its timeouts are off without `has_timeouts`.

`read_until_closed` fails the test unless n1 closes the connection. A hello without a cluster ID
comes from a node that does not know one yet.
"""

import asyncio
import pickle
import time
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.pickle import dumps as stock_dumps

from coordinator.consensus.base.codec import FRAME_BYTES_MAX, FRAME_HEADER_BYTES, pack, unpack
from coordinator.consensus.patches.network import LinkKeepalive, PeerAuthentication
from coordinator.consensus.transport.handshake import Hello, Rejection
from tests.consensus.cluster import connected_peers, node_class_without, running_cluster
from tests.consensus.transport.lone_member import LoneMember, hello_from, running_lone_member
from tests.fuzz.corpus import length_prefixed
from tests.ports import free_port
from tests.waiting import until


@pytest.fixture
async def n1() -> AsyncIterator[LoneMember]:
    """The only running node of three. It closes no connection merely for being silent."""
    async with running_lone_member() as member:
        yield member


class FailsWhenUnpickled:
    def __reduce__(self):
        return (pytest.fail, ("a pickle from the network was executed",))


@pytest.mark.parametrize(
    "greeting",
    [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        b"\xff" * 64,
        length_prefixed(b"\xff" * 64),
        length_prefixed(pack({"type": "ping"})),
        length_prefixed(
            pack({"type": "request_vote", "term": 9, "last_log_index": 9, "last_log_term": 9})
        ),
        length_prefixed(stock_dumps("127.0.0.1:2")),
        length_prefixed(pickle.dumps(FailsWhenUnpickled())),
        length_prefixed(stock_dumps(["status", []])),
    ],
    ids=["http", "bytes", "frame", "ping", "vote", "stock hello", "pickle", "stock admin"],
)
async def test_an_unknown_client_is_disconnected_without_a_response(n1: LoneMember, greeting):
    client = await n1.connect()
    client.writer.write(greeting)
    assert await client.read_until_closed() == b""
    assert n1.node.status().term == 0


async def test_a_stock_pysyncobj_node_cannot_connect(n1: LoneMember, caplog):
    settings = SyncObjConf(autoTick=False, connectionRetryTime=0.0)
    stock_node = SyncObj(f"127.0.0.1:{free_port()}", [n1.address], settings)

    def tick_and_check_if_refused():
        stock_node.doTick(0.0)
        return "link_malformed" in caplog.text

    try:
        await until(tick_and_check_if_refused)
        assert stock_node._getLeader() is None
    finally:
        stock_node.destroy()
    status = n1.node.status()
    assert status.term == 0
    assert status.log_entries == 1  # the placeholder that starts every log
    assert not status.has_quorum


async def test_an_unknown_client_that_sends_nothing_is_closed_at_the_handshake_timeout():
    async with running_lone_member(has_timeouts=True) as n1:
        assert n1.link_policy.handshake_s == 3.0
        n1.link_policy.handshake_s = timeout_s = 0.1
        started_s = time.monotonic()
        client = await n1.connect()
        assert await client.read_until_closed() == b""
        assert time.monotonic() - started_s > 0.9 * timeout_s


async def test_the_oldest_unknown_client_is_evicted_so_members_can_connect(n1: LoneMember):
    oldest, *_ = [await n1.connect() for _ in range(n1.link_policy.unidentified_max + 1)]
    assert await oldest.read_until_closed() == b""
    await n1.connect_as_member("n2")
    assert connected_peers(n1.node) == {"n2"}


async def test_a_member_is_greeted_and_counts_as_connected(n1: LoneMember):
    n2 = await n1.connect()
    reply = await n2.exchange_hellos(hello_from("n2", api_url="http://n2"))
    assert reply == hello_from("n1", to="n2", api_url=n1.node.config.api_url, address=n1.address)
    (peer,) = [peer for peer in n1.node.status().peers if peer.connected]
    assert (peer.name, peer.api_url) == ("n2", "http://n2")
    n2.writer.close()
    await until(lambda: not connected_peers(n1.node))


async def test_a_newer_connection_of_a_member_replaces_the_older(n1: LoneMember):
    older = await n1.connect_as_member("n2")
    await n1.connect_as_member("n2")
    await older.read_until_closed()
    assert connected_peers(n1.node) == {"n2"}


async def test_one_malformed_message_ends_the_link_of_a_member(n1: LoneMember):
    n2 = await n1.connect_as_member("n2")
    n2.send_message({"type": "append_entries", "term": "x"})
    await n2.read_until_closed()
    assert not connected_peers(n1.node)


async def test_a_frame_above_the_limit_ends_the_link_before_it_is_read(n1: LoneMember):
    n2 = await n1.connect_as_member("n2")
    assert FRAME_BYTES_MAX == 8 << 20  # nodes of every release must agree on it
    n2.writer.write((FRAME_BYTES_MAX + 1).to_bytes(FRAME_HEADER_BYTES, "little"))
    await n2.read_until_closed()
    assert not connected_peers(n1.node)


@pytest.mark.heavy
@pytest.mark.parametrize(("warn_after_s", "level"), [(3600, "INFO"), (0, "WARNING")])
async def test_the_log_level_of_an_unreachable_peer(monkeypatch, caplog, warn_after_s, level):
    def logged_levels():
        return {line.levelname for line in caplog.records if "link_unreachable" in line.message}

    monkeypatch.setattr("coordinator.consensus.transport.dialler.WARN_AFTER_S", warn_after_s)
    caplog.set_level("INFO", "coordinator.consensus")
    async with running_lone_member():
        await until(logged_levels)
    assert logged_levels() == {level}


async def test_a_message_whose_handler_raises_closes_only_its_link(n1: LoneMember, caplog):
    n1.node._links._node.on_message = Mock(side_effect=ZeroDivisionError)
    n2 = await n1.connect_as_member("n2")
    await n1.connect_as_member("n3")
    n2.send_message({"type": "admitted"})  # any well-formed message
    await n2.read_until_closed()
    assert any(record.message.startswith("message_failed") for record in caplog.records)
    assert connected_peers(n1.node) == {"n3"}
    await n1.connect_as_member("n2")


async def test_a_member_that_does_not_read_is_congested_and_then_loses_its_link(n1: LoneMember):
    n2 = await n1.connect_as_member("n2")
    n2.writer.transport.pause_reading()
    links = n1.node._links
    frame = b"x" * (1 << 20)
    for _ in range(200):  # how much the kernel buffers is unknown
        links.send({"n2": [frame]})
        if links.is_congested("n2"):
            break
    assert links.is_congested("n2")
    assert connected_peers(n1.node) == {"n2"}
    for _ in range(n1.link_policy.buffered_bytes_max // len(frame) + 1):
        links.send({"n2": [frame]})
    assert "n2" not in links.up
    assert not links.is_congested("n2")


@pytest.mark.heavy
async def test_a_silent_link_is_closed_in_time_only_with_the_keepalive_patch():
    dead_after_s = 0.4
    settings = {"has_timeouts": True, "link_dead_after_s": dead_after_s}
    async with running_lone_member(**settings) as n1:
        assert n1.link_policy.dead_after_s == dead_after_s
        n2 = await n1.connect_as_member("n2")
        await n2.read_until_closed()
        assert not connected_peers(n1.node)
    async with running_lone_member(node_class=node_class_without(LinkKeepalive), **settings) as n1:
        await n1.connect_as_member("n2")
        await asyncio.sleep(1.5 * dead_after_s)
        assert connected_peers(n1.node) == {"n2"}


async def test_a_silent_link_stays_open_for_the_extra_timeout():
    async with running_lone_member(has_timeouts=True, link_dead_after_s=0.4) as n1:
        n1.link_policy.extra_timeout_s = lambda: 1000.0
        await n1.connect_as_member("n2")
        await asyncio.sleep(0.7)
        assert connected_peers(n1.node) == {"n2"}


async def test_by_default_a_link_may_be_silent_for_one_second():
    async with running_lone_member(has_timeouts=True) as n1:
        assert n1.link_policy.dead_after_s == 1.0


async def test_an_idle_link_carries_pings(n1: LoneMember):
    n2 = await n1.connect_as_member("n2")
    # n1 also asks to join the cluster every 0.1 s, so the link is idle only briefly.
    n1.link_policy.ping_after_s = 0.0
    messages = [unpack(await n2.read_frame()) for _ in range(8)]
    assert {"type": "ping"} in messages


async def test_another_cluster_is_refused_with_advice_only_with_the_authentication_patch():
    async with running_lone_member() as n1:
        n1.node.set_cluster_id("mine")
        reply = await n1.reply_to_hello(hello_from("n2", cluster_id="other"))
        assert isinstance(reply, Rejection)
        assert "restart the node" in reply.reason
        assert isinstance(await n1.reply_to_hello(hello_from("n2", cluster_id=None)), Hello)
        assert isinstance(await n1.reply_to_hello(hello_from("n2", cluster_id="mine")), Hello)
    async with running_lone_member(node_class=node_class_without(PeerAuthentication)) as n1:
        n1.node.set_cluster_id("mine")
        assert isinstance(await n1.reply_to_hello(hello_from("n2", cluster_id="other")), Hello)


async def test_a_link_to_another_cluster_closes_once_the_own_id_is_known(n1: LoneMember):
    n2 = await n1.connect_as_member("n2", cluster_id="other")
    n1.node.set_cluster_id("mine")
    await n2.read_until_closed()
    assert not connected_peers(n1.node)


async def test_links_reconnect_after_the_listener_restarts():
    async with running_cluster() as cluster:
        await cluster.wait_for_leader()
        await cluster.stop_node("n1")
        await asyncio.sleep(0.3)  # so that some dials of the peers fail
        restarted = await cluster.start_node("n1")
        await until(lambda: connected_peers(restarted) == {"n2", "n3"})
        assert restarted._raft.link_policy.redial_max_s <= 1.0  # the longest wait between dials


async def test_a_link_is_closed_if_its_dial_times_out_after_it_has_connected(monkeypatch):
    were_closed = []

    async def connect_too_late(make_link, _host, _port):
        """Connect, but time out. In the next loop iteration, record whether the link is closed."""
        link = make_link()
        link.connection_made(Mock())
        asyncio.get_running_loop().call_soon(lambda: were_closed.append(link.closed.done()))
        raise TimeoutError

    monkeypatch.setattr(asyncio.get_running_loop(), "create_connection", connect_too_late)
    async with running_lone_member():
        await until(lambda: were_closed)
    assert all(were_closed)
