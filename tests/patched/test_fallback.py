"""Nothing is sent on a connection for which aiohttp has used its own, unverified context."""

import hashlib
import ssl

import aiohttp
import pytest
from aiohttp.test_utils import make_mocked_request

from coordinator.api.http import forward
from coordinator.api.http.problems import ApiError
from shard_coordinator import TlsFiles
from shard_coordinator.network import transport
from shard_coordinator.network.transport import AiohttpTransport, TransportFailed
from tests.patched.programs import force_fallback
from tests.waiting import PATIENCE_S

HEADERS = {"Authorization": "Bearer secret"}


@pytest.fixture(autouse=True)
def _patient_clients(monkeypatch, certificates):
    monkeypatch.setattr(transport, "CONNECT_TIMEOUT_S", PATIENCE_S)
    monkeypatch.setattr(forward, "CONNECT_TIMEOUT_S", PATIENCE_S)
    monkeypatch.setenv("SSL_CERT_FILE", str(certificates / "public/ca.pem"))


async def send(url, tls):
    """Return the failure, or None."""
    client = AiohttpTransport(tls)
    try:
        await client.request("POST", url, headers=HEADERS, body=b"", timeout_s=PATIENCE_S)
    except TransportFailed as failure:
        return failure
    finally:
        await client.close()


async def send_as_follower(url, tls):
    """Return the error's reason, or None."""
    forwarder = forward.Forwarder("n1", is_secured=True)
    forwarder.tls = tls
    request = make_mocked_request("POST", "/", HEADERS)
    try:
        await forwarder.forward(request, url, b"", request_id="r", wait_s=0.0, prepare=print)
    except ApiError as error:
        return error.reason
    finally:
        await forwarder.close()


async def test_the_kit_sends_nothing_after_a_fallback(servers, certificates, monkeypatch):
    ca = certificates / "ours/ca.pem"
    force_fallback(monkeypatch.setattr)
    kinds = [None, TlsFiles(ca), ssl.create_default_context(cafile=ca)]
    failures = [await send(servers.urls["stranger"], tls) for tls in kinds]
    assert servers.requests == []
    for failure in failures:
        assert "another library has replaced the client's TLS context" in str(failure)
        assert not failure.was_sent


@pytest.mark.parametrize("trusted", ["ours", "public"])
async def test_a_follower_forwards_only_to_a_verified_leader(
    servers, certificates, monkeypatch, trusted
):
    has_ca = trusted == "ours"
    tls = ssl.create_default_context(cafile=certificates / "ours/ca.pem") if has_ca else None
    reasons = {name: await send_as_follower(url, tls) for name, url in servers.urls.items()}
    assert reasons == dict.fromkeys(servers.urls, "no_leader") | {trusted: None}
    force_fallback(monkeypatch.setattr)
    assert await send_as_follower(servers.urls["stranger"], tls) == "no_leader"
    assert servers.requests == [(trusted, "secret", None)]


async def test_the_other_values_that_aiohttp_accepts_still_verify(servers, certificates):
    der = ssl.PEM_cert_to_DER_cert((certificates / "ours/localhost.pem").read_text())
    for tls in (aiohttp.Fingerprint(hashlib.sha256(der).digest()), True, False):
        for url in servers.urls.values():
            await send(url, tls)
    assert [name for name, *_ in servers.requests] == ["ours", "public", "public"]


async def test_an_error_says_which_ca_to_pass(servers, certificates):
    ca, url = certificates / "public/ca.pem", servers.urls["ours"]
    for tls, advice in [
        (None, "in SHARDCTL_CA_FILE, or as `tls=TlsFiles(FILE)`"),
        (TlsFiles(ca), f"only {ca} is trusted"),
        (ssl.create_default_context(cafile=ca), "the context in `tls` must trust"),
    ]:
        message = str(await send(url, tls))
        assert advice in message
        assert "clients/api-ca.pem" in message
