"""TLS handshakes in memory, with n1 as the server.

A session's `receive` returns (plaintext, bytes to send back) or raises `Untrusted`, whose
`response` is the TLS alert to send. Its `names` are those in the peer's verified certificate. The
`cert_dir` fixtures are folders with the cluster's CA and certificates.
"""

import random
import ssl

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.consensus.transport.tls import Certificates, TlsSession, Untrusted
from tests.consensus.certs import peer_certificates, tls_client_of
from tests.fuzz.corpus import mutated


@pytest.fixture(scope="session")
def n1_certificates(read_only_cert_dir) -> Certificates:
    return Certificates(peer_certificates(read_only_cert_dir, "n1"), "n1")


def test_garbage_gets_no_response(n1_certificates):
    with pytest.raises(Untrusted) as raised:
        n1_certificates.session(is_server=True).receive(b"x" * 100)
    assert raised.value.response == b""


def test_a_client_without_a_certificate_gets_an_alert(n1_certificates, cert_dir):
    context = tls_client_of(cert_dir, node=None)
    context.load_verify_locations(cert_dir / "ca.pem")
    context.verify_mode = ssl.CERT_REQUIRED
    outsider = TlsSession(context, is_server=False)
    acceptor = n1_certificates.session(is_server=True)
    _, server_hello = acceptor.receive(outsider.begin())
    _, client_finished = outsider.receive(server_hello)
    with pytest.raises(Untrusted, match="peer did not return a certificate") as missing_certificate:
        acceptor.receive(client_finished)
    assert missing_certificate.value.response != b""
    assert acceptor.names is None


@settings(max_examples=200, deadline=None, derandomize=True, database=None)
@given(data=st.data())
def test_arbitrary_bytes_give_an_incomplete_or_untrusted_handshake(n1_certificates, data):
    """Random bytes and corrupted ClientHello messages."""
    client_hello = n1_certificates.session(is_server=False).begin()
    rng = random.Random(data.draw(st.integers(0, 2**32)))
    message = (
        mutated(client_hello, rng)
        if data.draw(st.booleans())
        else data.draw(st.binary(max_size=200))
    )
    acceptor = n1_certificates.session(is_server=True)
    alert = plaintext = b""
    try:
        plaintext, _ = acceptor.receive(message)
    except Untrusted as error:
        alert = error.response
    assert alert == plaintext == b""
    assert acceptor.names is None
