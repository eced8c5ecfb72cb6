"""A node without tokens must still reject the requests that a foreign web page makes.

`api` is a client of such a node on loopback, which the tests share. Only headers vary: every
request goes to that node.
"""

import pytest

from coordinator.node import Node
from tests.api.client import ApiClient

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_cross_site_actions_are_forbidden(api: ApiClient):
    path = f"{await api.create_namespace()}/balance/pause"
    # A browser names the requesting page's site in `Origin`, or sends "null" for a sandboxed page.
    for origin in ("http://evil.example", "null", f"http://evil.example/{api.base_url}"):
        response = await api.post(path, Origin=origin)
        assert (response.status, response.reason) == (403, "forbidden")
    # The node's own pages are accepted, and so are clients that are not browsers.
    assert (await api.post(path, Origin=api.base_url)).status == 200
    assert (await api.post(path)).status == 200


async def test_loopback_node_checks_the_host_header(api: ApiClient, node: Node):
    """A foreign site can point its own name at 127.0.0.1, but `Host` then still has that name."""
    _, port = node.settings.api_address
    mapped = f"[::ffff:7f00:1]:{port}"  # browsers send this address no `Sec-Fetch-Site`
    for host in ("evil.example", f"evil.example:{port}", "[::1", "127.0.0.1.evil.example", mapped):
        response = await api.get("/v1/namespaces", Host=host)
        assert (response.status, response.reason) == (403, "forbidden")
    for host in (f"localhost:{port}", f"127.0.0.1:{port}", "[::1]:7070"):
        assert (await api.get("/v1/namespaces", Host=host)).status == 200
    # The liveness probe is exempt from the check.
    assert (await api.get("/livez", Host="anything.example")).status == 200
