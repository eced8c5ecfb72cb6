"""TLS on the Raft port: nodes authenticate each other with certificates that name the member.

The hello, the first message on a connection (link), must come from that member. In most tests only
n1 runs, and the test connects to it. `cert_dir` is a folder with the cluster's CA and certificates
for the members n1 to n3 and the non-member n9. `other_ca_cert_dir` has those of a CA that the
cluster does not trust.
"""

import asyncio
import os
import shutil
import ssl
import time
from collections.abc import AsyncIterator

import pytest
import uvloop

from coordinator.consensus.patches.network import REDIAL_MAX_S
from coordinator.consensus.transport import connection as link_module
from coordinator.consensus.transport.handshake import Rejection, encode_hello
from tests.consensus.certs import TlsCluster, copy_certificates, peer_certificates, tls_client_of
from tests.consensus.cluster import connected_peers
from tests.consensus.transport.lone_member import (
    Connection,
    LoneMember,
    hello_from,
    running_lone_member,
)
from tests.fuzz.corpus import length_prefixed
from tests.waiting import until


@pytest.fixture
async def n1(cert_dir) -> AsyncIterator[LoneMember]:
    """The only running node of three. It closes no connection merely for being silent."""
    async with running_lone_member(certificates=peer_certificates(cert_dir, "n1")) as member:
        yield member


@pytest.fixture
def decoded_frames(monkeypatch):
    """Record every frame that is passed to a decoder."""
    frames = []

    def recording(decode):
        def record_and_decode(frame):
            frames.append(bytes(frame))
            return decode(frame)

        return record_and_decode

    for name in ("decode_hello", "decode_message"):
        monkeypatch.setattr(link_module, name, recording(getattr(link_module, name)))
    return frames


@pytest.mark.heavy
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_cluster_under_tls_commits_large_and_small_entries(run, cert_dir):
    async def scenario():
        async with TlsCluster(cert_dir) as cluster:
            for name in cluster.addresses:
                await cluster.start_node(name)
            leader = await cluster.wait_for_leader()
            # Around the TLS record size of 16 KiB, and the largest entry.
            sizes = (1, 16_383, 16_384, 16_385, 1 << 20)
            for position, size in enumerate(sizes, 1):
                assert await leader.propose(b"x" * size) == position
            await asyncio.gather(*(leader.propose(b"y") for _ in range(200)))
            total = len(sizes) + 200
            await cluster.wait_until_all_have_applied(total)
            links = [link for node in cluster.nodes.values() for link in node._links.up.values()]
            assert len(links) == 6  # both ends of three links
            assert {link._session._tls.version() for link in links} == {"TLSv1.3"}
            await cluster.stop_node("n1")
            await cluster.start_node("n1")
            await until(lambda: len(cluster.machines["n1"].values) == total)

    run(scenario())


async def test_a_member_with_its_certificate_is_greeted(n1: LoneMember, cert_dir):
    n2 = await n1.connect_as_member("n2", tls=tls_client_of(cert_dir, "n2"))
    assert connected_peers(n1.node) == {"n2"}
    n2.writer.close()
    await until(lambda: not connected_peers(n1.node))


@pytest.mark.parametrize(
    "message",
    [
        length_prefixed(encode_hello(hello_from("n2"))),
        b"\x16\x03\x01\x00\x04abcd",
        b"\x16\x03\x01\xff\xff" + b"a" * 70_000,
        b"GET / HTTP/1.1\r\n\r\n",
        os.urandom(256),
    ],
    ids=["plaintext hello", "half a handshake", "endless handshake", "http", "random"],
)
async def test_plaintext_on_a_tls_port_is_neither_answered_nor_decoded(
    n1: LoneMember, decoded_frames, message
):
    n1.link_policy.handshake_s = 0.5  # some of the inputs may look like an unfinished handshake
    client = await n1.connect()
    client.writer.write(message)
    assert await client.read_until_closed() == b""
    assert decoded_frames == []


async def bytes_in_reply_to_hello_from_n2(n1: LoneMember, tls):
    """Return what n1 sends inside TLS before it closes the connection."""
    try:
        client = await n1.connect(tls)
        client.send_hello(hello_from("n2"))
        return await client.read_until_closed()
    except ssl.SSLError, ConnectionResetError:
        return b""


async def test_nothing_is_decoded_from_a_peer_without_a_members_certificate(
    n1: LoneMember, cert_dir, other_ca_cert_dir, decoded_frames
):
    for tls in (
        tls_client_of(cert_dir, node=None),
        tls_client_of(other_ca_cert_dir, "n2"),
        tls_client_of(cert_dir, "n9"),
        tls_client_of(cert_dir, "n1"),  # the node's own certificate does not identify a peer
    ):
        assert await bytes_in_reply_to_hello_from_n2(n1, tls) == b""
    assert decoded_frames == []
    assert not connected_peers(n1.node)


async def test_a_member_cannot_impersonate_another(n1: LoneMember, cert_dir):
    reply = await n1.reply_to_hello(hello_from("n3"), tls=tls_client_of(cert_dir, "n2"))
    assert reply == Rejection("the certificate does not match the name in the hello")
    assert not connected_peers(n1.node)


async def test_tls_below_1_3_is_refused(n1: LoneMember, cert_dir):
    with pytest.raises((ssl.SSLError, ConnectionResetError)):
        await n1.connect(tls_client_of(cert_dir, "n2", version=ssl.TLSVersion.TLSv1_2))


async def test_a_dialler_sends_no_hello_to_the_wrong_member(cert_dir, caplog):
    """n2 dials n1, but gets n3's certificate."""
    cluster = TlsCluster(cert_dir)
    impostor = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    impostor.load_cert_chain(cert_dir / "n3.pem", cert_dir / "n3.key")
    received = []

    async def record_received(reader, writer):
        received.append(await Connection(reader, writer).read_until_closed())
        writer.close()

    host, port = cluster.addresses["n1"].split(":")
    server = await asyncio.start_server(record_received, host, int(port), ssl=impostor)
    try:
        await cluster.start_node("n2")
        await until(lambda: len(received) > 1)  # n2 has dialled at least twice
        assert set(received) == {b""}
        assert "its certificate is for n3, not for n1" in caplog.text
        assert connected_peers(cluster.nodes["n2"]) == set()
    finally:
        await cluster.stop_node("n2")
        server.close()
        await server.wait_closed()


async def test_a_dialler_logs_why_its_certificate_was_refused(cert_dir, other_ca_cert_dir, caplog):
    """n2 has a certificate of another CA, but trusts both."""
    mixed = copy_certificates(cert_dir, cert_dir.parent / "mixed")
    for suffix in ("pem", "key"):
        shutil.copy(other_ca_cert_dir / f"n2.{suffix}", mixed / f"n2.{suffix}")
    both = (cert_dir / "ca.pem").read_bytes() + (other_ca_cert_dir / "ca.pem").read_bytes()
    (mixed / "ca.pem").write_bytes(both)
    async with TlsCluster(cert_dir) as cluster:
        await cluster.start_node("n1")
        await cluster.start_node("n2", certificates=peer_certificates(mixed, "n2"))
        await until(lambda: "TLS failed: tlsv1 alert unknown ca" in caplog.text)
        assert "certificate refused: " in caplog.text
        assert connected_peers(cluster.nodes["n1"]) == set()


async def test_members_with_and_without_tls_do_not_link(cert_dir):
    async with TlsCluster(cert_dir) as cluster:
        await cluster.start_node("n1")
        await cluster.start_node("n2", certificates=None)
        await cluster.start_node("n3", certificates=None)
        await until(lambda: "n2" in connected_peers(cluster.nodes["n3"]))
        await asyncio.sleep(REDIAL_MAX_S)  # so that every node has dialled again
        assert connected_peers(cluster.nodes["n1"]) == set()
        assert connected_peers(cluster.nodes["n2"]) == {"n3"}


async def test_an_unfinished_handshake_is_closed_at_the_handshake_timeout(n1: LoneMember):
    n1.link_policy.handshake_s = timeout_s = 0.1
    started_s = time.monotonic()
    client = await n1.connect()
    assert await client.read_until_closed() == b""
    assert time.monotonic() - started_s > 0.9 * timeout_s


async def test_the_oldest_unfinished_handshake_is_evicted_so_members_can_connect(
    n1: LoneMember, cert_dir
):
    """A node keeps at most `unidentified_max` connections that have not identified themselves."""
    oldest, *_ = [await n1.connect() for _ in range(n1.link_policy.unidentified_max + 1)]
    assert await oldest.read_until_closed() == b""
    await n1.connect_as_member("n2", tls=tls_client_of(cert_dir, "n2"))
    assert connected_peers(n1.node) == {"n2"}
