"""Clients created without endpoints take their connection settings from `SHARDCTL_*` variables.

A `transport` sends a client's HTTP requests, `scripted_server` stands in for a node, and `blocking`
has the kit's clients for programs without asyncio.
"""

import asyncio
import os
import ssl
from typing import NamedTuple

import pytest

from shard_coordinator import Executor, Operator, Router, blocking, errors
from shard_coordinator.network.transport import Response
from tests.client.scripted import problem, scripted_server


@pytest.fixture(autouse=True)
def _clean_environment(monkeypatch):
    for name in [name for name in os.environ if name.startswith("SHARDCTL_")]:
        monkeypatch.delenv(name)


class SentRequest(NamedTuple):
    base_url: str
    authorization: str | None


async def first_request(*endpoints, **options):
    """Create an operator with these arguments, and capture a request instead of sending it."""
    requests = []

    class CapturingTransport:
        async def request(self, _method, url, *, headers, **_):
            requests.append(SentRequest(url.partition("/v1/")[0], headers.get("Authorization")))
            return Response(200, {}, b'{"namespaces": []}')

    await Operator(*endpoints, transport=CapturingTransport(), **options).namespaces()
    return requests[0]


async def test_the_default_is_a_local_node(monkeypatch):
    assert await first_request() == SentRequest("http://127.0.0.1:7070", authorization=None)
    # An empty variable counts as unset.
    for name in ("ENDPOINTS", "TOKEN", "TOKEN_FILE", "CA_FILE"):
        monkeypatch.setenv(f"SHARDCTL_{name}", "")
    assert await first_request() == SentRequest("http://127.0.0.1:7070", authorization=None)


async def test_every_client_reads_the_environment(monkeypatch):
    def use_blocking_clients():
        with pytest.raises(errors.Forbidden), blocking.Operator() as operator:
            operator.namespaces()
        with pytest.raises(errors.Forbidden), blocking.Router(namespace="n") as router:
            router.lookup("k")
        with pytest.raises(errors.Forbidden), blocking.Executor(**options):
            pass

    options = {"namespace": "n", "name": "e", "on_start": print, "on_stop": print}
    # The server refuses everything. `Forbidden` shows that a client reached it.
    async with scripted_server(problem(403, "forbidden")) as node:
        monkeypatch.setenv("SHARDCTL_ENDPOINTS", node.url.removeprefix("http://"))
        monkeypatch.setenv("SHARDCTL_TOKEN", "secret\n")
        with pytest.raises(errors.Forbidden):
            async with Executor(**options):
                pass
        with pytest.raises(errors.Forbidden):
            async with Router(namespace="n") as router:
                await router.lookup("k")
        await asyncio.to_thread(use_blocking_clients)
    assert set(node.received_headers("Authorization")) == {"Bearer secret"}


async def test_an_argument_overrides_a_token_file_which_overrides_a_token(monkeypatch, tmp_path):
    path = tmp_path / "token"
    path.write_text("file")
    path.chmod(0o600)
    monkeypatch.setenv("SHARDCTL_TOKEN", "variable")
    monkeypatch.setenv("SHARDCTL_TOKEN_FILE", str(path))
    assert (await first_request()).authorization == "Bearer file"
    assert (await first_request(token="argument")).authorization == "Bearer argument"


async def test_explicit_endpoints_get_no_credentials_from_the_environment(monkeypatch):
    monkeypatch.setenv("SHARDCTL_TOKEN", "for-another-cluster")
    monkeypatch.setenv("SHARDCTL_CA_FILE", "/nowhere")
    assert await first_request("a:1") == SentRequest("http://a:1", authorization=None)


async def test_tls_options_make_https_the_default_scheme():
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    assert await first_request("a", tls=tls) == SentRequest("https://a:7070", authorization=None)


@pytest.mark.parametrize("name", ["ENDPOINTS", "CA_FILE", "CERTIFICATE", "KEY"])
def test_an_error_names_the_variable(monkeypatch, name):
    monkeypatch.setenv(f"SHARDCTL_{name}", "/nowhere")
    with pytest.raises(ValueError, match=f"SHARDCTL_{name}"):
        Operator()


async def test_a_token_needs_a_scheme_to_leave_the_machine(monkeypatch):
    advice = "write https://n1.test:7070, or http://n1.test:7070 to send the token unencrypted"
    with pytest.raises(ValueError, match=advice):
        await first_request("n1.test", token="t")
    assert await first_request("n1.test") == SentRequest("http://n1.test:7070", None)
    for endpoint in ("http://n1.test:7070", "localhost", "[::1]:7170"):
        assert (await first_request(endpoint, token="t")).authorization == "Bearer t"
    monkeypatch.setenv("SHARDCTL_ENDPOINTS", "n1.test:7070")
    monkeypatch.setenv("SHARDCTL_TOKEN", "t")
    with pytest.raises(ValueError, match=f"SHARDCTL_ENDPOINTS: {advice}"):
        await first_request()
