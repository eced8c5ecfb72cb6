"""Finding a client's address from `X-Forwarded-For`, which only trusted proxies may set.

`peer` is the address of the TCP connection. The header is read from right to left, up to the first
address that is not a trusted proxy. The `extra_toml` of a node's settings continues their section
`[api]`.
"""

import pytest

from coordinator.api.auth.proxies import TrustedProxies
from coordinator.api.auth.rate_limit import FAILURES_MAX
from coordinator.config.settings import SettingsError
from tests.api.client import api_client
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.tokens_file import write_tokens_file


@pytest.mark.parametrize(
    ("peer", "header", "client"),
    [
        ("10.0.0.1", "192.0.2.1", "192.0.2.1"),
        ("10.0.0.1", "192.0.2.9, 192.0.2.1, 10.0.0.2", "192.0.2.1"),
        ("192.0.2.1", "192.0.2.9", "192.0.2.1"),
        ("10.0.0.1", "192.0.2.9, unknown", "10.0.0.1"),
        ("::1", "::ffff:192.0.2.1", "192.0.2.1"),
        ("::1", "", "::1"),
    ],
    ids=["one proxy", "two proxies", "untrusted peer", "not an address", "mapped IPv4", "empty"],
)
def test_the_client_is_the_nearest_untrusted_address(peer, header, client):
    assert TrustedProxies(["10.0.0.0/24", "::1"]).client_of(peer, header) == client


def test_a_host_name_is_rejected():
    with pytest.raises(SettingsError, match=r"api.trusted_proxies: 'nginx' is not an IP address"):
        cluster_settings(extra_toml='trusted_proxies = ["nginx"]')


@pytest.mark.parametrize(("trusted", "status"), [("127.0.0.1", 401), ("127.0.0.2", 429)])
async def test_only_a_trusted_proxy_can_name_the_client(tmp_path, trusted, status):
    """Unauthenticated requests from 127.0.0.1 each name a different client.

    If that address is trusted, each client has failed only once (401). Otherwise all failures count
    against 127.0.0.1, which exceeds the limit (429).
    """
    settings = cluster_settings(
        extra_toml=f'trusted_proxies = ["{trusted}"]\n{write_tokens_file(tmp_path).settings_toml}'
    )
    async with running_nodes(*settings) as (node,), api_client(node) as api:
        for number in range(FAILURES_MAX + 1):
            response = await api.get("/v1/cluster", **{"X-Forwarded-For": f"192.0.2.{number}"})
        assert response.status == status
