"""TLS on the Raft port: authentication, rejection and certificate rotation.

Nodes authenticate each other with certificates that name the member. The hello, the first message
on a connection (link), must come from that member. In most tests only n1 runs, and the test
connects to it. `certs` is a private copy of the cluster's certificates, and `foreign` holds those
of another CA.

`client_context(folder, name)` is a TLS client with that node's certificate, or with none if the
name is left out. `peer_certificates` returns a node's certificate settings, and
`make_certificates` issues new
certificates. `framed` adds the length prefix of a message. The last tests run handshakes in memory:
a session's `receive` returns (plaintext, bytes to send back) or raises `Untrusted`, whose
`response` is the TLS alert to send. Its `names` are those in the peer's verified certificate.
"""

import asyncio
import contextlib
import os
import random
import shutil
import ssl
import subprocess
from pathlib import Path

import pytest
import uvloop
from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.consensus import (
    ConsensusConfig,
    ConsensusError,
    ConsensusNode,
    NotLeader,
    OutcomeUnknown,
)
from coordinator.consensus.transport import connection as link_module
from coordinator.consensus.transport.handshake import Hello, Rejection, decode_hello, encode_hello
from coordinator.consensus.transport.tls import (
    Certificates,
    CertificatesRefused,
    TlsSession,
    Untrusted,
)
from tests.consensus.certs import client_context, copy_certificates, peer_certificates
from tests.consensus.cluster import Cluster, ListMachine
from tests.consensus.transport.test_links import connect, framed, read_frame, read_until_closed
from tests.fuzz.corpus import mutated
from tests.rig.nodes import make_certificates
from tests.waiting import until

pytestmark = pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the openssl command")


@pytest.fixture(scope="session")
def shared_certs(tmp_path_factory):
    """Certificates for members n1 to n3, non-member n9, and a second CA."""
    root = tmp_path_factory.mktemp("certs")
    make_certificates(root / "own", "n1", "n2", "n3", "n9")
    make_certificates(root / "foreign", "n1", "n2")
    return root


@pytest.fixture
def certs(shared_certs, tmp_path):
    return copy_certificates(shared_certs / "own", tmp_path / "own")


@pytest.fixture
def foreign(shared_certs):
    return shared_certs / "foreign"


class TlsCluster(Cluster):
    """A cluster with certificates from a folder."""

    def __init__(self, folder, size=3, **settings):
        super().__init__(size, **settings)
        self.folder = folder

    def config(self, name, **changes):
        return super().config(
            name, **{"certificates": peer_certificates(self.folder, name), **changes}
        )


@contextlib.asynccontextmanager
async def lone_member(folder, **settings):
    """n1 of three with its certificate, the others played by the test."""
    nodes = TlsCluster(folder, **settings)
    try:
        await nodes.start_node("n1")
        yield nodes
    finally:
        await nodes.stop_node("n1")


async def connect_with(nodes, context):
    reader, writer = await connect(nodes)
    await writer.start_tls(context)
    return reader, writer


@pytest.fixture
def decoded(monkeypatch):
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


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_cluster_under_tls_commits_large_and_small_entries(run, certs):
    async def scenario():
        nodes = TlsCluster(certs)
        try:
            for name in nodes.addresses:
                await nodes.start_node(name)
            leader = await nodes.wait_for_leader()
            # Around the TLS record size of 16 KiB, and the largest entry.
            sizes = (1, 16_383, 16_384, 16_385, 1 << 20)
            for position, size in enumerate(sizes, 1):
                assert await leader.propose(b"x" * size) == position
            await asyncio.gather(*(leader.propose(b"y") for _ in range(200)))
            await until(lambda: all(len(m.values) == 205 for m in nodes.machines.values()))
            links = [link for node in nodes.nodes.values() for link in node._links.up.values()]
            assert len(links) == 6  # both ends of three links
            assert {link._session._tls.version() for link in links} == {"TLSv1.3"}
            await nodes.stop_node("n1")
            await nodes.start_node("n1")
            await until(lambda: len(nodes.machines["n1"].values) == 205)
        finally:
            await asyncio.gather(*(node.stop() for node in nodes.nodes.values()))

    run(scenario())


async def test_a_member_with_its_certificate_is_greeted(certs):
    async with lone_member(certs) as nodes:
        reader, writer = await connect_with(nodes, client_context(certs, "n2"))
        writer.write(
            framed(encode_hello(Hello(name="n2", to="n1", cluster_id=None, api_url="http://n2")))
        )
        assert decode_hello(await read_frame(reader)).name == "n1"
        assert any(peer.connected for peer in nodes.nodes["n1"].status().peers)
        writer.close()
        await until(lambda: not any(peer.connected for peer in nodes.nodes["n1"].status().peers))


@pytest.mark.parametrize(
    "message",
    [
        framed(encode_hello(Hello(name="n2", to="n1", cluster_id=None, api_url=""))),
        b"\x16\x03\x01\x00\x04abcd",
        b"\x16\x03\x01\xff\xff" + b"a" * 70_000,
        b"GET / HTTP/1.1\r\n\r\n",
        os.urandom(256),
    ],
    ids=["plaintext hello", "half a handshake", "endless handshake", "http", "random"],
)
async def test_plaintext_on_a_tls_port_is_neither_answered_nor_decoded(certs, decoded, message):
    async with lone_member(certs) as nodes:
        nodes.nodes["n1"]._raft.link_policy.handshake_s = 0.5
        reader, writer = await connect(nodes)
        writer.write(message)
        assert await read_until_closed(reader) == b""
        assert decoded == []
        writer.close()


async def reply_to_hello(nodes, context, hello):
    """Send a hello with this certificate and return the response."""
    writer = None
    try:
        reader, writer = await connect_with(nodes, context)
        writer.write(framed(encode_hello(hello)))
        return await read_until_closed(reader)
    except (ssl.SSLError, ConnectionResetError):
        return b""
    finally:
        if writer is not None:
            writer.close()
            with contextlib.suppress(ssl.SSLError, ConnectionResetError):
                await writer.wait_closed()


async def test_nothing_is_decoded_from_a_peer_without_a_members_certificate(
    certs, foreign, decoded
):
    hello = Hello(name="n2", to="n1", cluster_id=None, api_url="")
    async with lone_member(certs) as nodes:
        assert await reply_to_hello(nodes, client_context(certs), hello) == b""
        assert await reply_to_hello(nodes, client_context(foreign, "n2"), hello) == b""
        assert await reply_to_hello(nodes, client_context(certs, "n9"), hello) == b""
        # The node's own certificate does not identify a peer.
        assert await reply_to_hello(nodes, client_context(certs, "n1"), hello) == b""
        assert decoded == []
        assert not any(peer.connected for peer in nodes.nodes["n1"].status().peers)


async def test_a_member_cannot_impersonate_another(certs):
    async with lone_member(certs) as nodes:
        reader, writer = await connect_with(nodes, client_context(certs, "n2"))
        writer.write(framed(encode_hello(Hello(name="n3", to="n1", cluster_id=None, api_url=""))))
        reply = decode_hello(await read_frame(reader))
        assert reply == Rejection("the certificate does not match the name in the hello")
        assert not any(peer.connected for peer in nodes.nodes["n1"].status().peers)
        writer.close()


async def test_tls_below_1_3_is_refused(certs):
    async with lone_member(certs) as nodes:
        old = client_context(certs, "n2", ssl.TLSVersion.TLSv1_2)
        with pytest.raises((ssl.SSLError, ConnectionResetError)):
            await connect_with(nodes, old)


async def test_a_dialler_sends_no_hello_to_the_wrong_member(certs, caplog):
    """n2 dials n1, but gets n3's certificate."""
    nodes = TlsCluster(certs)
    impostor = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    impostor.load_cert_chain(certs / "n3.pem", certs / "n3.key")
    received = []

    async def answer(reader, writer):
        received.append(await read_until_closed(reader))
        writer.close()

    host, port = nodes.addresses["n1"].split(":")
    server = await asyncio.start_server(answer, host, int(port), ssl=impostor)
    try:
        await nodes.start_node("n2")
        await until(lambda: len(received) > 1)
        assert set(received) == {b""}
        assert "its certificate is for n3, not for n1" in caplog.text
        assert nodes.nodes["n2"]._links.up == {}
    finally:
        await nodes.stop_node("n2")
        server.close()
        await server.wait_closed()


async def test_a_dialler_is_told_why_its_certificate_was_refused(certs, foreign, caplog):
    """n2 has a certificate of another CA, but trusts both."""
    mixed = copy_certificates(certs, certs.parent / "mixed")
    for end in ("pem", "key"):
        shutil.copy(foreign / f"n2.{end}", mixed / f"n2.{end}")
    both = (certs / "ca.pem").read_bytes() + (foreign / "ca.pem").read_bytes()
    (mixed / "ca.pem").write_bytes(both)
    nodes = TlsCluster(certs)
    try:
        await nodes.start_node("n1")
        await nodes.start_node("n2", certificates=peer_certificates(mixed, "n2"))
        await until(lambda: "TLS failed: tlsv1 alert unknown ca" in caplog.text)
        assert "certificate refused: " in caplog.text
        assert nodes.nodes["n1"]._links.up == {}
    finally:
        await asyncio.gather(*(node.stop() for node in nodes.nodes.values()))


async def test_members_with_and_without_tls_do_not_link(certs):
    nodes = TlsCluster(certs)
    try:
        await nodes.start_node("n1")
        await nodes.start_node("n2", certificates=None)
        await nodes.start_node("n3", certificates=None)
        await until(lambda: "n2" in nodes.nodes["n3"]._links.up)
        await asyncio.sleep(0.5)
        assert nodes.nodes["n1"]._links.up == {}
        assert list(nodes.nodes["n2"]._links.up) == ["n3"]
    finally:
        await asyncio.gather(*(node.stop() for node in nodes.nodes.values()))


async def test_an_unknown_client_that_never_ends_its_handshake_is_closed_in_time(certs):
    async with lone_member(certs) as nodes:
        nodes.nodes["n1"]._raft.link_policy.handshake_s = 0.4
        reader, writer = await connect(nodes)
        started = asyncio.get_running_loop().time()
        assert await read_until_closed(reader) == b""
        assert 0.3 < asyncio.get_running_loop().time() - started < 2.0
        writer.close()


async def test_the_oldest_unfinished_handshake_is_evicted_so_members_can_connect(certs):
    async with lone_member(certs) as nodes:
        outsiders = [await connect(nodes) for _ in range(9)]  # one more than the limit
        assert await read_until_closed(outsiders[0][0], timeout_s=1.0) == b""
        reader, writer = await connect_with(nodes, client_context(certs, "n2"))
        writer.write(framed(encode_hello(Hello(name="n2", to="n1", cluster_id=None, api_url=""))))
        assert decode_hello(await read_frame(reader)).name == "n1"
        for _, outsider in [*outsiders, (reader, writer)]:
            outsider.close()


async def test_a_port_off_loopback_needs_no_insecure_setting_under_tls(certs):
    nodes = TlsCluster(certs, size=1)
    nodes.addresses["n1"] = nodes.addresses["n1"].replace("127.0.0.1", "0.0.0.0")
    await nodes.start_node("n1")
    await nodes.wait_for_leader()
    await nodes.stop_node("n1")


# Certificates that change.


def serial_of(folder, node):
    result = subprocess.run(
        ["openssl", "x509", "-in", folder / f"{node}.pem", "-noout", "-serial"],  # noqa: S607
        check=True,
        capture_output=True,
        text=True,
        timeout=10,
    )
    return result.stdout.strip().removeprefix("serial=").lstrip("0")


async def presented_serial(nodes):
    """The serial number of the certificate that n1 presents on new connections."""
    context = client_context(nodes.folder, "n2")
    context.load_verify_locations(nodes.folder / "ca.pem")
    context.verify_mode = ssl.CERT_REQUIRED
    _, writer = await connect_with(nodes, context)
    certificate = writer.get_extra_info("ssl_object").getpeercert()
    writer.close()
    return certificate["serialNumber"].lstrip("0")


async def test_a_renewed_certificate_is_shown_on_new_links_and_old_links_stay(certs):
    async with lone_member(certs) as nodes:
        reader, writer = await connect_with(nodes, client_context(certs, "n3"))
        writer.write(framed(encode_hello(Hello(name="n3", to="n1", cluster_id=None, api_url=""))))
        await read_frame(reader)

        async def keep_link_alive():
            while not writer.is_closing():
                writer.write(framed(b"\x81\xa4type\xa4ping"))  # a ping, in msgpack
                await asyncio.sleep(0.1)

        pings = asyncio.create_task(keep_link_alive())
        old_serial = await presented_serial(nodes)
        assert old_serial == await asyncio.to_thread(serial_of, certs, "n1")
        await asyncio.to_thread(make_certificates, certs, "n1")
        renewed = await asyncio.to_thread(serial_of, certs, "n1")
        assert renewed != old_serial

        async def presents_renewed():
            return await presented_serial(nodes) == renewed

        await until(presents_renewed)
        assert "n3" in nodes.nodes["n1"]._links.up
        writer.close()
        await pings


async def test_a_half_renewed_certificate_is_not_used_until_complete(certs, caplog):
    new = make_certificates(copy_certificates(certs, certs.parent / "new"), "n1")
    async with lone_member(certs) as nodes:
        old_serial = serial_of(certs, "n1")
        shutil.copy(new / "n1.key", certs / "n1.key")
        # The key does not match the certificate yet.
        await until(lambda: "certificates_kept" in caplog.text)
        assert await presented_serial(nodes) == old_serial
        shutil.copy(new / "n1.pem", certs / "n1.pem")
        nodes.nodes["n1"].refresh_certificates()
        assert await presented_serial(nodes) == serial_of(new, "n1") != old_serial


async def test_a_ca_is_replaced_while_both_are_trusted(certs, foreign):
    """Rotate the CA bundle and then the certificates. Links work at every stage."""
    own = (certs / "ca.pem").read_bytes()
    nodes = TlsCluster(certs, size=2)

    async def try_to_commit():
        # The leader steps down if the link takes longer to return than its fallback timeout.
        with contextlib.suppress(NotLeader, OutcomeUnknown):
            return await (await nodes.wait_for_leader()).propose(b"x")

    try:
        await nodes.start_node("n1")
        await nodes.start_node("n2")
        await nodes.wait_for_leader()
        (certs / "ca.pem").write_bytes(own + (foreign / "ca.pem").read_bytes())
        for node in nodes.nodes.values():
            node.refresh_certificates()
        for name in ("n1", "n2"):
            for end in ("pem", "key"):
                shutil.copy(foreign / f"{name}.{end}", certs / f"{name}.{end}")
            nodes.nodes[name].refresh_certificates()
            nodes.nodes[name]._links.abort_all()
            await until(try_to_commit)
    finally:
        await asyncio.gather(*(node.stop() for node in nodes.nodes.values()))


# Files that cannot be used.


def unusable_certificates(certs, problem):
    own = peer_certificates(certs, "n1")
    match problem:
        case "readable key":
            Path(own.private_key).chmod(0o640)
        case "no key":
            Path(own.private_key).unlink()
        case "another key":
            shutil.copy(certs / "n2.key", own.private_key)
        case "no ca":
            Path(own.ca).write_text("nothing")
        case "another ca":
            shutil.copy(certs.parent / "foreign.pem", own.ca)
        case "another name":
            return peer_certificates(certs, "n2")
        case "expired":
            make_certificates(certs, "n1", days=-1)
        case "password":
            subprocess.run(
                ["openssl", "ec", "-in", own.private_key, "-aes256", "-passout", "pass:x",  # noqa: S607
                 "-out", own.private_key],
                check=True, capture_output=True, timeout=10,
            )  # fmt: skip
            Path(own.private_key).chmod(0o600)
    return own


@pytest.mark.parametrize(
    ("problem", "expected"),
    [
        ("readable key", r"n1\.key can be read by others \(mode 0640\): chmod 600"),
        ("no key", r"n1\.key: No such file"),
        ("another key", r"n1\.key: key values mismatch"),
        ("no ca", r"ca\.pem: .*it must contain the CA"),
        ("another ca", r"failed verification against .*ca\.pem: certificate refused"),
        ("another name", r"n2\.pem is for n2: its subjectAltName needs DNS:n1"),
        ("expired", r"certificate has expired"),
        ("password", r"private key has a password"),
    ],
)
async def test_unusable_certificates_prevent_startup(certs, foreign, problem, expected):
    shutil.copy(foreign / "ca.pem", certs.parent / "foreign.pem")
    config = ConsensusConfig(
        name="n1",
        peers={"n1": "127.0.0.1:1"},
        api_url="",
        certificates=unusable_certificates(certs, problem),
    )
    node = ConsensusNode(config, ListMachine(), rng=random.Random(1))
    with pytest.raises(ConsensusError, match=expected):
        await node.start()


def test_a_member_may_have_another_name_in_its_certificate(certs):
    # n1 uses n9's certificate, and the settings give its certificate name as "N9". Case is ignored.
    certificates = Certificates(peer_certificates(certs, "n9", n1="N9"), "n1")
    assert certificates.name_of("n1") == "n9"
    assert certificates.name_of("n2") == "n2"
    with pytest.raises(CertificatesRefused, match="needs DNS:other"):
        Certificates(peer_certificates(certs, "n9", n1="other"), "n1")


def test_an_expiring_certificate_is_logged_daily(certs, caplog):
    now = [0.0]
    certificates = Certificates(peer_certificates(certs, "n1"), "n1", wall=lambda: now[0])
    certificates.refresh()
    assert "certificate_ends" not in caplog.text
    now[0] = certificates.expires_at_s - 3 * 86_400
    for _ in range(5):
        certificates.refresh()
        now[0] += 3_600
    assert caplog.text.count("days_left=3.0") == caplog.text.count("certificate_ends") == 1
    now[0] += 86_400
    certificates.refresh()
    assert caplog.text.count("certificate_ends") == 2


def test_garbage_gets_no_response_and_a_client_without_a_certificate_gets_an_alert(certs):
    certificates = Certificates(peer_certificates(certs, "n1"), "n1")
    with pytest.raises(Untrusted) as raised:
        certificates.session(is_server=True).receive(b"x" * 100)
    assert raised.value.response == b""
    context = client_context(certs)
    context.load_verify_locations(certs / "ca.pem")
    context.verify_mode = ssl.CERT_REQUIRED
    outsider = TlsSession(context, is_server=False)
    acceptor = certificates.session(is_server=True)
    _, response = acceptor.receive(outsider.begin())
    _, flight = outsider.receive(response)
    with pytest.raises(Untrusted, match="peer did not return a certificate") as missing_certificate:
        acceptor.receive(flight)
    assert missing_certificate.value.response != b""
    assert acceptor.names is None


@pytest.fixture(scope="session")
def n1_certificates(shared_certs):
    return Certificates(peer_certificates(shared_certs / "own", "n1"), "n1")


@settings(max_examples=200, deadline=None, derandomize=True, database=None)
@given(data=st.data())
def test_arbitrary_bytes_give_an_incomplete_or_untrusted_handshake(n1_certificates, data):
    """Random bytes and corrupted ClientHello messages."""
    flight = n1_certificates.session(is_server=False).begin()
    rng = random.Random(data.draw(st.integers(0, 2**32)))
    message = data.draw(st.sampled_from((data.draw(st.binary(max_size=200)), mutated(flight, rng))))
    acceptor = n1_certificates.session(is_server=True)
    sent = plaintext = b""
    try:
        plaintext, _ = acceptor.receive(message)
    except Untrusted as error:
        sent = error.response
    assert (sent, plaintext, acceptor.names) == (b"", b"", None)
