"""Rules for bodies and headers that hold on every route of the route table."""

import re

import msgspec
import pytest

from coordinator.api.routes import ROUTES
from tests.api.client import api_client, namespace_name, wait_until_ready
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.raw_http import raw_connection, status_of
from tests.api.tokens_file import write_tokens_file
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")

JSON, FORM = "application/json", "application/x-www-form-urlencoded"
MULTIPART = '--x\r\nContent-Disposition: form-data; name="dry_run"\r\n\r\n{}\r\n--x--\r\n'
DRY_RUNS = [
    (JSON, b'{"dry_run": true}'),
    (JSON, b'{"reason": "test", "dry-run": "yes"}'),
    (JSON, b'{"dryRun": ["All"]}'),  # Kubernetes
    (JSON, b'{"params": {"DRY_RUN": 1}}'),
    (JSON, b'{"dry_run": true, "dry_run": false}'),
    (JSON, b'{"dry\\u005frun": true}'),
    (JSON, b'"{\\"dry_run\\": true}"'),  # encoded twice
    (JSON, b"'{dry_run:true}'"),  # cmd.exe
    (JSON, b"{'dry_run': True}"),
    (JSON, '{"dry_run": true}'.encode("utf-8-sig")),
    (JSON, '{"dry_run": true}'.encode("utf-16")),  # a file from PowerShell
    (JSON, '{"reason": "zürich", "dry_run": true}'.encode("latin-1")),
    (FORM, b'{"dry_run": true}'),  # curl -d
    (FORM, b"reason=test&DryRun=True"),
    (FORM, b"dry_run"),
    ("application/yaml", b"reason: test\ndry_run: true\n"),
    ("application/xml", b"<options><dryRun>true</dryRun></options>"),
    ("application/msgpack", msgspec.msgpack.encode({"dry_run": True})),
    ("multipart/form-data; boundary=x", MULTIPART.format("true").encode()),
]
IGNORED = [
    b"{}",
    b"null",
    b"\xff\x00\xc1",
    b"[" * 5000,
    b'{"dry_run": false}',
    b'{"dryRun": [], "dry_run": null}',
    b'{"reason": "checked, dry_run=true was fine"}',
    b'{"policy": {"balancer": {"mode": "dry_run"}}}',
    b"reason=after+the+dry+run",
    b"dry_run=False",
    msgspec.msgpack.encode({"dry_run": False}),
    MULTIPART.format("0").encode(),
]
HEADERS = re.findall(
    r"\S+",
    """Accept Accept-Encoding Access-Control-Request-Headers Access-Control-Request-Method
    Authorization Content-Encoding Content-Type Cookie Expect Host Idempotency-Key If-Match
    If-None-Match Origin Prefer Sec-Fetch-Site traceparent Upgrade User-Agent X-Forwarded-For
    X-Request-Id X-\xff""",
)


async def namespace_with_shard(api):
    ns_path = await api.create_namespace(lease_ttl_s=600)
    await api.join(ns_path, "a")
    await api.look_up_owner(ns_path, "a")
    return ns_path


def path_of(route, ns_path):
    variables = dict.fromkeys(route.variables, "a") | {"namespace": namespace_name(ns_path)}
    return route.path.format_map(variables)


async def send(node, method, path, headers, body):
    """Return the response's status and body. A header's characters are sent as single bytes."""
    headers = {"Host": "127.0.0.1", "Content-Length": len(body), **headers}
    lines = [f"{method} {path} HTTP/1.1", *(f"{name}: {text}" for name, text in headers.items())]
    async with raw_connection(node) as (reader, writer):
        writer.write("\r\n".join([*lines, "", ""]).encode("latin-1") + body)
        head = await reader.readuntil(b"\r\n\r\n")
        length = re.search(rb"Content-Length: (\d+)", head)
        return status_of(head), await reader.readexactly(int(length[1]) if length else 0)


async def test_every_read_can_be_linearizable(api):
    """The kit's connection adds this parameter to any read, to find a node that has a leader."""
    ns_path = await namespace_with_shard(api)
    for route in ROUTES:
        if route.method == "GET" and route.path.startswith("/v1/"):
            required = "".join(f"{one.name}=a&" for one in route.parameters if one.is_required)
            path = f"{path_of(route, ns_path)}?{required}"
            local = await api.get(path)
            linearizable = await api.get(f"{path}consistency=linearizable")
            assert linearizable.status == local.status, route.operation_id


@pytest.mark.heavy
@pytest.mark.parametrize(("media", "body"), DRY_RUNS)
async def test_every_write_refuses_a_dry_run_in_its_body(node, api, media, body):
    ns_path = await namespace_with_shard(api)
    for route in (route for route in ROUTES if route.method != "GET"):
        path = path_of(route, ns_path)
        status, content = await send(node, route.method, path, {"Content-Type": media}, body)
        # The refusal must be about the body, and not about a missing field or parameter.
        expected = rb"body: (?!Object missing)|unsupported Content" if route.body else b"dry_run: "
        assert status in {415, 422}, route.operation_id
        assert re.search(expected, content), (route.operation_id, content)


@pytest.mark.parametrize("body", IGNORED, ids=lambda body: body[:40])
async def test_a_route_without_a_schema_ignores_other_bodies(api, body):
    ns_path = await api.create_namespace()
    await api.request("DELETE", f"{ns_path}?confirm={namespace_name(ns_path)}", data=body)
    assert (await api.get(ns_path)).status == 404


async def test_a_dry_run_in_both_the_query_and_the_body_is_a_preview(api):
    ns_path = await namespace_with_shard(api)
    response = await api.request("DELETE", f"{ns_path}/shards/a?dry_run=true", {"dry_run": True})
    assert response.body["dry_run"]


async def routes_that_fail(node, ns_path, name, headers):
    """Send a header that is not UTF-8 to each route, and return those that respond with 500."""
    headers = {"Content-Type": JSON, **headers}
    headers[name] = headers.get(name, "") + "z\xfcrich\xff"
    failed = []
    for route in ROUTES:
        path = path_of(route, ns_path) + ("?dry_run=true" if route.is_action else "")
        status, _ = await send(node, route.method, path, headers, b"{}" if route.body else b"")
        if status == 500:
            failed.append(route.operation_id)
    return failed


@pytest.mark.heavy
@pytest.mark.parametrize("name", HEADERS)
async def test_a_header_that_is_not_utf8_is_no_internal_error(node, api, name):
    assert await routes_that_fail(node, await namespace_with_shard(api), name, {}) == []


@pytest.mark.long
async def test_a_follower_with_tokens_handles_headers_that_are_not_utf8(tmp_path):
    tokens = write_tokens_file(tmp_path, boss={"role": "operator"})
    async with running_nodes(*cluster_settings(3, extra_toml=tokens.settings_toml)) as nodes:
        await until(lambda: any(node.leader.is_leading for node in nodes))
        follower = next(node for node in nodes if not node.leader.is_leading)
        async with api_client(follower) as api:
            api.session.headers.update(tokens.bearer("boss"))
            await wait_until_ready(api)
            ns_path = await namespace_with_shard(api)
        for name in HEADERS:
            assert not await routes_that_fail(follower, ns_path, name, tokens.bearer("boss")), name
