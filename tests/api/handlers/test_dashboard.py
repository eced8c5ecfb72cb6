"""How a node serves the dashboard: static files, security headers, caching and CORS.

The page may read from every node of its cluster. So the API URLs of those nodes, and no others, are
allowed as CORS origins and in the page's content security policy. `api` is a client of a real node
that the tests share.
"""

import re
from typing import Any

import pytest

from coordinator.dashboard import assets
from tests.api.client import ApiClient, api_client, wait_until_ready
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.responses import ApiResponse

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_the_page_and_its_assets_are_served(api: ApiClient):
    page = await api.get("/")
    assert page.headers["Content-Type"] == "text/html; charset=utf-8"
    assert page.raw == assets()["index.html"].body
    loaded = re.findall(r'(?:src|href)="(assets/[^"]+)"', page.text)
    assert loaded
    for path in loaded:
        assert (await api.get(f"/{path}")).status == 200, path
    for name in assets().keys() - {"index.html"}:
        assert (await api.get(f"/assets/{name}")).status == 200, name
    scripts = [await api.get(f"/assets/{name}") for name in assets() if name.endswith(".js")]
    content_types = {script.headers["Content-Type"] for script in scripts}
    assert content_types == {"text/javascript; charset=utf-8"}


async def test_page_has_security_headers(api: ApiClient):
    headers = (await api.get("/")).headers
    policy = headers["Content-Security-Policy"]
    for rule in (
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "frame-ancestors 'none'",
        "form-action 'none'",
        "base-uri 'none'",
    ):
        assert rule in policy
    assert "unsafe" not in policy
    assert "*" not in policy
    assert headers["X-Frame-Options"] == "DENY"
    assert headers["X-Content-Type-Options"] == "nosniff"
    assert headers["Referrer-Policy"] == "no-referrer"


async def test_files_are_revalidated_by_etag(api: ApiClient):
    first = await api.get("/")
    assert first.headers["Cache-Control"] == "no-cache"
    repeated = await api.get("/", **{"If-None-Match": first.headers["ETag"]})
    assert (repeated.status, repeated.raw) == (304, b"")
    assert repeated.headers["Content-Security-Policy"] == first.headers["Content-Security-Policy"]
    other = await api.get("/", **{"If-None-Match": '"other"'})
    assert other.status == 200


@pytest.mark.parametrize("name", ["nothing.js", "index.html", "..%2Findex.html", "__init__.py"])
async def test_other_files_are_not_served(api: ApiClient, name: str):
    assert (await api.get(f"/assets/{name}")).reason == "route_not_found"


async def send_preflight(api: ApiClient, path: str, origin: str, method: str) -> ApiResponse:
    headers = {"Origin": origin, "Access-Control-Request-Method": method}
    async with api.session.options(api.base_url + path, headers=headers) as response:
        return ApiResponse(response.status, response.headers, await response.read())


async def test_only_cluster_origins_may_read(api: ApiClient):
    ns_path = await api.create_namespace()
    for path in (ns_path, "/v1/namespaces/absent", "/nowhere"):
        allowed = await api.get(path, Origin=api.base_url)
        assert allowed.headers["Access-Control-Allow-Origin"] == api.base_url
        assert "X-Leader-Contact-Seconds" in allowed.headers["Access-Control-Expose-Headers"]
        for origin in ("http://evil.example", "null", api.base_url + "0", f"{api.base_url}/"):
            response = await api.get(path, Origin=origin)
            assert "Access-Control-Allow-Origin" not in response.headers
            assert response.headers["Vary"] == "Origin"
        assert "Vary" not in (await api.get(path)).headers


async def test_preflight_allows_only_get_and_the_authorization_header(api: ApiClient):
    ns_path = await api.create_namespace()
    allowed = await send_preflight(api, ns_path, origin=api.base_url, method="GET")
    assert (allowed.status, allowed.headers["Access-Control-Allow-Methods"]) == (204, "GET")
    assert allowed.headers["Access-Control-Allow-Headers"] == "Authorization"
    assert allowed.headers["Access-Control-Allow-Origin"] == api.base_url
    assert "Access-Control-Allow-Credentials" not in allowed.headers
    for origin, method in ((api.base_url, "DELETE"), ("http://evil.example", "GET")):
        refused = await send_preflight(api, ns_path, origin, method)
        assert refused.status == 405
        assert "Access-Control-Allow-Methods" not in refused.headers


async def test_every_node_allows_every_cluster_origin():
    async with running_nodes(*cluster_settings(count=3)) as nodes:
        urls = {node.settings.api_url for node in nodes}

        def lists_every_url(status: dict[str, Any]) -> bool:
            return {member["api"] for member in status["nodes"]} == urls

        for node in nodes:
            async with api_client(node) as client:
                await wait_until_ready(client)
                await client.get_until("/v1/cluster", lists_every_url)
                policy = (await client.get("/")).headers["Content-Security-Policy"]
                assert urls <= set(policy.partition("connect-src")[2].split())
                for url in urls:
                    response = await client.get("/v1/cluster", Origin=url)
                    assert response.headers["Access-Control-Allow-Origin"] == url
