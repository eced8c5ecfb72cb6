"""How a node serves the dashboard: static files, security headers, caching and CORS.

The page may read from every node of its cluster. So the API URLs of those nodes, and no others, are
allowed as CORS origins and in the page's content security policy. `api` is a client of a real node
that the tests share, and `api.base_url` is that node's URL.
"""

import re
from dataclasses import replace
from typing import Any

import aiohttp
import pytest

from coordinator.api.http.cors import cluster_origins, content_security_policy
from coordinator.consensus import PeerStatus, Status
from coordinator.dashboard import assets
from coordinator.node import Node
from tests.api.client import ApiClient, api_client, wait_until_ready
from tests.api.nodes import cluster_settings, running_nodes
from tests.waiting import until

in_session = pytest.mark.asyncio(loop_scope="session")


@in_session
async def test_the_page_and_its_assets_are_served(api: ApiClient):
    page = await api.get("/")
    assert page.headers["Content-Type"] == "text/html; charset=utf-8"
    assert page.raw == assets()["index.html"].body
    loaded = re.findall(r'(?:src|href)="(assets/[^"]+)"', page.text)
    assert loaded
    for path in loaded:
        assert (await api.get(f"/{path}")).status == 200, path
    responses = {
        name: (await api.get(f"/assets/{name}")) for name in assets() if name != "index.html"
    }
    assert all(response.status == 200 for response in responses.values())
    scripts = {
        reply.headers["Content-Type"] for name, reply in responses.items() if name.endswith(".js")
    }
    assert scripts == {"text/javascript; charset=utf-8"}


@in_session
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


@in_session
async def test_files_are_revalidated_by_etag(api: ApiClient):
    first = await api.get("/")
    assert first.headers["Cache-Control"] == "no-cache"
    repeated = await api.get("/", **{"If-None-Match": first.headers["ETag"]})
    assert (repeated.status, repeated.raw) == (304, b"")
    assert repeated.headers["Content-Security-Policy"] == first.headers["Content-Security-Policy"]
    other = await api.get("/", **{"If-None-Match": '"other"'})
    assert other.status == 200


@pytest.mark.parametrize("name", ["nothing.js", "index.html", "..%2Findex.html", "__init__.py"])
@in_session
async def test_other_files_are_not_served(api: ApiClient, name: str):
    assert (await api.get(f"/assets/{name}")).reason == "route_not_found"


LEADER_STATUS = Status(
    name="n1",
    role="leader",
    term=1,
    leader="n1",
    has_quorum=True,
    cluster_id="c",
    commit_index=1,
    applied_index=1,
    log_entries=1,
    log_bytes=1,
    snapshot_index=0,
    snapshot_bytes=0,
    snapshot_age_s=None,
    leader_contact_age_s=0.0,
    peers=(),
)


# CORS


def status_with_peers(**peers: str | None) -> Status:
    """Return a Raft status whose peers announce these API URLs."""
    peer_statuses = [
        PeerStatus(
            name,
            "h:1",
            connected=True,
            api_url=url,
            match_index=0,
            last_heard_age_s=0.0,
            quarantined=False,
        )
        for name, url in peers.items()
    ]
    return replace(LEADER_STATUS, peers=tuple(peer_statuses))


def test_only_valid_origins_appear_in_headers():
    origins = cluster_origins(
        "http://n1:7070",
        status_with_peers(
            n2="https://N2.example:7070/",
            n3="http://x; script-src *",
            n4="http://a b",
            n5=None,
            n6="http://[::1]:7070",
            n7="javascript:1",
        ),
        {"n5": "http://moved:1"},  # the URL recorded when the member was moved
    )
    assert origins == (
        "http://n1:7070",
        "https://n2.example:7070",
        "http://moved:1",
        "http://[::1]:7070",
    )
    assert content_security_policy(origins).endswith(
        "connect-src 'self' http://n1:7070 https://n2.example:7070 http://moved:1 http://[::1]:7070"
    )


async def preflight(api: ApiClient, path: str, origin: str, method: str = "GET") -> Any:
    headers = {"Origin": origin, "Access-Control-Request-Method": method}
    async with api.session.options(api.base_url + path, headers=headers) as response:
        return response.status, response.headers


@in_session
async def test_only_cluster_origins_may_read(api: ApiClient):
    ns_path = await api.create_namespace()
    for path in (ns_path, "/v1/namespaces/absent", "/nowhere"):
        reply = await api.get(path, Origin=api.base_url)
        assert reply.headers["Access-Control-Allow-Origin"] == api.base_url
        assert "X-Leader-Contact-Seconds" in reply.headers["Access-Control-Expose-Headers"]
        for origin in ("http://evil.example", "null", api.base_url + "0", f"{api.base_url}/"):
            response = await api.get(path, Origin=origin)
            assert "Access-Control-Allow-Origin" not in response.headers
            assert response.headers["Vary"] == "Origin"
        assert "Vary" not in (await api.get(path)).headers


@in_session
async def test_preflight_allows_only_get_with_a_token(api: ApiClient):
    ns_path = await api.create_namespace()
    status_code, headers = await preflight(api, ns_path, api.base_url)
    assert (status_code, headers["Access-Control-Allow-Methods"]) == (204, "GET")
    assert headers["Access-Control-Allow-Headers"] == "Authorization"
    assert headers["Access-Control-Allow-Origin"] == api.base_url
    assert "Access-Control-Allow-Credentials" not in headers
    for origin, method in ((api.base_url, "DELETE"), ("http://evil.example", "GET")):
        status_code, headers = await preflight(api, ns_path, origin, method)
        assert status_code == 405
        assert "Access-Control-Allow-Methods" not in headers


@in_session
async def test_every_node_allows_every_cluster_origin():
    async with running_nodes(*cluster_settings(count=3)) as nodes:
        async with api_client(nodes[0]) as first:
            await wait_until_ready(first)
            urls = [node.settings.api_url for node in nodes]
            for node in nodes:
                await until(lambda node=node: lists_all_nodes(node, urls))
        for node in nodes:
            async with api_client(node) as client:
                policy = (await client.get("/")).headers["Content-Security-Policy"]
                assert set(urls) <= set(policy.partition("connect-src")[2].split())
                for url in urls:
                    response = await client.get("/v1/cluster", Origin=url)
                    assert response.headers["Access-Control-Allow-Origin"] == url


async def lists_all_nodes(node: Node, urls: list[str]) -> bool:
    async with (
        aiohttp.ClientSession() as session,
        session.get(f"{node.settings.api_url}/v1/cluster") as response,
    ):
        body = await response.json()
    return {item["api"] for item in body["nodes"]} == set(urls)
