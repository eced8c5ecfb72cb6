"""A node's Raft certificates: renewal while it runs, checks at startup, and expiry warnings.

`cert_dir` is a folder with the cluster's CA and certificates for the members n1 to n3 and the
non-member n9. `other_ca_cert_dir` has those of a CA that the cluster does not trust.
"""

import contextlib
import shutil
import ssl
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from coordinator.consensus import ConsensusError, NotLeader, OutcomeUnknown
from coordinator.consensus.transport.tls import Certificates, CertificatesRefused
from tests.consensus.certs import TlsCluster, copy_certificates, peer_certificates, tls_client_of
from tests.consensus.cluster import Cluster, connected_peers
from tests.consensus.transport.lone_member import LoneMember, running_lone_member
from tests.rig.nodes import make_certificates
from tests.waiting import until

DAY_S = 86_400


@pytest.fixture
async def n1(cert_dir) -> AsyncIterator[LoneMember]:
    """The only running node of three. It closes no connection merely for being silent."""
    async with running_lone_member(certificates=peer_certificates(cert_dir, "n1")) as member:
        yield member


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


async def presented_serial(n1: LoneMember, cert_dir):
    """Return the serial number of the certificate that n1 presents on a new connection."""
    tls = tls_client_of(cert_dir, "n2")
    tls.load_verify_locations(cert_dir / "ca.pem")
    tls.verify_mode = ssl.CERT_REQUIRED
    client = await n1.connect(tls)
    certificate = client.writer.get_extra_info("ssl_object").getpeercert()
    client.writer.close()
    return certificate["serialNumber"].lstrip("0")


@pytest.mark.heavy
async def test_a_renewed_certificate_is_shown_on_new_links_and_old_links_stay(
    n1: LoneMember, cert_dir
):
    await n1.connect_as_member("n3", tls=tls_client_of(cert_dir, "n3"))
    old_serial = serial_of(cert_dir, "n1")
    assert await presented_serial(n1, cert_dir) == old_serial
    make_certificates(cert_dir, "n1")  # renews it
    new_serial = serial_of(cert_dir, "n1")
    assert new_serial != old_serial

    async def presents_new_certificate():
        return await presented_serial(n1, cert_dir) == new_serial

    await until(presents_new_certificate)
    assert connected_peers(n1.node) == {"n3"}


@pytest.mark.heavy
async def test_a_half_renewed_certificate_is_not_used_until_complete(
    n1: LoneMember, cert_dir, tmp_path, caplog
):
    renewed_dir = make_certificates(copy_certificates(cert_dir, tmp_path / "renewed"), "n1")
    old_serial = serial_of(cert_dir, "n1")
    shutil.copy(renewed_dir / "n1.key", cert_dir / "n1.key")
    # The key does not match the certificate yet.
    await until(lambda: "certificates_kept" in caplog.text)
    assert await presented_serial(n1, cert_dir) == old_serial
    shutil.copy(renewed_dir / "n1.pem", cert_dir / "n1.pem")
    n1.node.refresh_certificates()
    assert await presented_serial(n1, cert_dir) == serial_of(renewed_dir, "n1") != old_serial


async def test_a_ca_is_replaced_while_both_are_trusted(cert_dir, other_ca_cert_dir):
    """Rotate the CA bundle and then the certificates. Links work at every stage."""
    own_ca = (cert_dir / "ca.pem").read_bytes()
    cluster = TlsCluster(cert_dir, size=2)

    async def try_to_commit():
        # The leader steps down if the link takes longer to return than its fallback timeout.
        with contextlib.suppress(NotLeader, OutcomeUnknown):
            return await (await cluster.wait_for_leader()).propose(b"x")

    async with cluster:
        await cluster.start_node("n1")
        await cluster.start_node("n2")
        await cluster.wait_for_leader()
        (cert_dir / "ca.pem").write_bytes(own_ca + (other_ca_cert_dir / "ca.pem").read_bytes())
        for node in cluster.nodes.values():
            node.refresh_certificates()
        for name in ("n1", "n2"):
            for suffix in ("pem", "key"):
                shutil.copy(other_ca_cert_dir / f"{name}.{suffix}", cert_dir / f"{name}.{suffix}")
            cluster.nodes[name].refresh_certificates()
            cluster.nodes[name]._links.abort_all()  # forces new TLS handshakes
            await until(try_to_commit)


# Files that cannot be used.


def unusable_certificates(cert_dir, other_ca_cert_dir, problem):
    """Give n1's files the problem, and return its certificate settings."""
    own = peer_certificates(cert_dir, "n1")
    match problem:
        case "readable key":
            Path(own.private_key).chmod(0o640)
        case "no key":
            Path(own.private_key).unlink()
        case "another key":
            shutil.copy(cert_dir / "n2.key", own.private_key)
        case "no ca":
            Path(own.ca).write_text("nothing")
        case "another ca":
            shutil.copy(other_ca_cert_dir / "ca.pem", own.ca)
        case "another name":
            return peer_certificates(cert_dir, "n2")
        case "expired":
            make_certificates(cert_dir, "n1", days=-1)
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
async def test_unusable_certificates_prevent_startup(
    cert_dir, other_ca_cert_dir, problem, expected
):
    certificates = unusable_certificates(cert_dir, other_ca_cert_dir, problem)
    async with Cluster(size=1, certificates=certificates) as cluster:
        with pytest.raises(ConsensusError, match=expected):
            await cluster.start_node("n1")


def test_a_member_may_have_another_name_in_its_certificate(cert_dir):
    # n1 uses n9's certificate, and the settings give its certificate name as "N9". Case is ignored.
    certificates = Certificates(peer_certificates(cert_dir, "n9", n1="N9"), "n1")
    assert certificates.name_of("n1") == "n9"
    assert certificates.name_of("n2") == "n2"
    with pytest.raises(CertificatesRefused, match="needs DNS:other"):
        Certificates(peer_certificates(cert_dir, "n9", n1="other"), "n1")


def test_an_expiring_certificate_is_logged_daily(cert_dir, caplog):
    now_s = 0.0
    certificates = Certificates(peer_certificates(cert_dir, "n1"), "n1", wall=lambda: now_s)
    certificates.refresh()
    assert "certificate_ends" not in caplog.text
    now_s = certificates.expires_at_s - 3 * DAY_S
    for _ in range(5):
        certificates.refresh()
        now_s += DAY_S / 24
    assert caplog.text.count("days_left=3.0") == caplog.text.count("certificate_ends") == 1
    now_s += DAY_S
    certificates.refresh()
    assert caplog.text.count("certificate_ends") == 2
