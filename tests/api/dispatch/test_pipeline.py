"""Request handling that all routes share: headers, media types, limits, errors and shutdown.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. `limited_api` is a client of a separate node that allows two long polls and waits 0.3 s
for a header or a body. An error response is a problem document, whose `reason` names the error.

`running_nodes(*cluster_settings(extra_toml=...))` starts a separate node with additional TOML
settings. `wait_for_polls` waits until a node has exactly that many waiting requests.
"""

import asyncio
import contextlib
import io
import time
from collections.abc import AsyncIterator, Mapping
from typing import Any

import pytest
import pytest_asyncio
from aiohttp import web

from coordinator.api.app import APP_CONTEXT
from coordinator.api.dispatch.pipeline import to_api_error
from coordinator.api.http.problems import ApiError
from coordinator.consensus import (
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    ProbeTimeout,
    TooLarge,
)
from coordinator.node import Node, StartError
from tests.api.client import (
    ApiClient,
    namespace_name,
    ready_node_and_client,
    wait_for_polls,
)
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.responses import ApiResponse
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")

HEARTBEAT_PREFIX = b'{"incarnation":"a","sequence":1,"joining":true'


async def test_responses_have_request_id_and_cluster_headers(api: ApiClient):
    ns_path = await api.create_namespace()
    for path in (ns_path, "/livez", "/nowhere"):
        response = await api.get(path)
        assert response.headers["X-Request-Id"]
        assert response.headers["X-Cluster-Id"]
        assert response.headers["X-Leader"] == api.base_url


async def test_valid_client_request_id_is_kept_and_an_invalid_one_is_replaced(api: ApiClient):
    response = await api.get("/livez", **{"X-Request-Id": "abc-1._Z"})
    assert response.headers["X-Request-Id"] == "abc-1._Z"
    for invalid in ("a b", "x" * 65, "", "a\u00e4"):
        reply = await api.get("/livez", **{"X-Request-Id": invalid})
        assert reply.headers["X-Request-Id"] != invalid


async def test_an_unknown_path_returns_a_problem_document(api: ApiClient):
    for path in ("/nowhere", "/v1", "/v1/namespaces/a/b/c", "/v1/namespaces/n/shards//owner"):
        response = await api.get(path)
        assert (response.status, response.reason) == (404, "route_not_found")


async def test_wrong_method_lists_the_allowed_ones(api: ApiClient):
    response = await api.request("POST", "/v1/namespaces/n")
    assert (response.status, response.reason) == (405, "method_not_allowed")
    assert response.headers["Allow"] == "DELETE, GET, HEAD, PATCH, PUT"


@pytest.mark.parametrize("query", ["?x=1", "?consistency=local&consistency=local", "?=1"])
async def test_unknown_or_repeated_parameter_is_rejected(api: ApiClient, query: str):
    ns_path = await api.create_namespace()
    assert (await api.get(ns_path + query)).reason == "invalid"


@pytest.mark.parametrize(
    "media",
    [
        "text/plain",
        "application/x-www-form-urlencoded",
        "multipart/form-data; boundary=x",
        "application/json; charset=latin-1",
        "application/jsonx",
        "",
    ],
)
async def test_non_json_bodies_are_rejected(api: ApiClient, media: str):
    ns_path = await api.create_namespace()
    response = await api.request(
        "POST", f"{ns_path}/shards", data=b'{"keys":["a"]}', headers={"Content-Type": media}
    )
    assert (response.status, response.reason) == (415, "unsupported_media")


@pytest.mark.parametrize(
    "media",
    ["application/json", "application/json; charset=utf-8", 'Application/JSON;charset="UTF-8"'],
)
async def test_json_accepts_a_utf8_charset(api: ApiClient, media: str):
    ns_path = await api.create_namespace()
    response = await api.request(
        "POST", f"{ns_path}/shards", data=b'{"keys":["a"]}', headers={"Content-Type": media}
    )
    assert response.status == 201


async def test_msgpack_is_for_heartbeats_only_and_must_be_well_formed(api: ApiClient):
    ns_path = await api.create_namespace()
    response = await api.request(
        "POST", f"{ns_path}/shards", data=b"\x80", headers={"Content-Type": "application/msgpack"}
    )
    assert response.reason == "unsupported_media"
    # No data, an empty map, a reserved byte, deep nesting, and a map with a false length.
    for data in (b"", b"\x80", b"\xc1", b"\x91" * 100_000, b"\xdf\xff\xff\xff\xff"):
        reply = await api.request(
            "POST",
            f"{ns_path}/executors/e1/heartbeat",
            data=data,
            headers={"Content-Type": "application/msgpack"},
        )
        assert reply.reason == "invalid"


async def test_compressed_bodies_are_refused(api: ApiClient):
    ns_path = await api.create_namespace()
    response = await api.request(
        "POST", f"{ns_path}/shards", data=b"\x1f\x8b", headers={"Content-Encoding": "gzip"}
    )
    assert (response.status, response.reason) == (415, "unsupported_media")


def padded(data: bytes, size: int) -> bytes:
    return data + b" " * (size - len(data))


@pytest.mark.parametrize(
    ("path", "data", "limit"),
    [
        ("/executors/e1/cordon", b"{}", 64 << 10),
        ("/shards", b'{"keys":["a"]}', 1 << 20),
        ("/executors/e1/acks", b'{"incarnation":"e1-a"}', 1 << 20),
        ("/executors/e2/heartbeat", HEARTBEAT_PREFIX + b"}", 16 << 20),
    ],
)
@pytest.mark.parametrize("framing", ["length", "chunked"])
async def test_body_size_limit_is_exact(
    api: ApiClient, path: str, data: bytes, limit: int, framing: str
):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")

    async def send(size: int) -> ApiResponse:
        content = padded(data, size)
        body: Any = chunks(content) if framing == "chunked" else io.BytesIO(content)
        async with api.session.post(
            api.base_url + ns_path + path, data=body, headers={"Content-Type": "application/json"}
        ) as response:
            return ApiResponse(response.status, response.headers, await response.read())

    assert (await send(limit)).status in {200, 201}
    reply = await send(limit + 1)
    assert (reply.status, reply.reason) == (413, "too_large")


async def chunks(body: bytes) -> AsyncIterator[bytes]:
    for start in range(0, len(body), 1 << 20):
        yield body[start : start + (1 << 20)]


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (NotLeader("n2"), "no_leader"),
        (ProbeTimeout("late"), "no_leader"),
        (OutcomeUnknown("late"), "outcome_unknown"),
        (Overloaded("full"), "rate_limited"),
        (TooLarge("big"), "too_large"),
        (ApiError("conflict", "x"), "conflict"),
        (web.HTTPRequestEntityTooLarge(1, 2), "too_large"),
        (web.HTTPBadRequest(reason="odd"), "invalid"),
        (ZeroDivisionError(), "internal"),
    ],
)
async def test_exceptions_map_to_error_reasons(error: Exception, reason: str):
    assert to_api_error(error).reason == reason


async def test_internal_error_reveals_no_details(
    caplog: pytest.LogCaptureFixture, api: ApiClient, node: Node
):
    from coordinator.api.dispatch.pipeline import Pipeline
    from coordinator.api.dispatch.router import to_aiohttp_handler

    app = web.Application()

    async def broken(_: web.Request, _path: Mapping[str, str]) -> web.Response:
        raise ZeroDivisionError("a secret")

    handler = Pipeline(node.app[APP_CONTEXT]).wrap(broken, "/broken")
    app.router.add_get("/broken", to_aiohttp_handler(handler))
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    try:
        async with api.session.get(f"http://127.0.0.1:{site.port}/broken") as response:
            error = ApiResponse(response.status, response.headers, await response.read())
    finally:
        await runner.cleanup()
    assert (error.status, error.reason) == (500, "internal")
    assert b"secret" not in error.raw
    assert error.headers["X-Request-Id"] in caplog.text


class RawClient:
    """A client that sends raw bytes."""

    def __init__(self, base: str) -> None:
        self._port = int(base.rpartition(":")[2])

    async def exchange(self, *parts: bytes, pause_s: float = 0.0) -> bytes:
        """Send the parts with pauses, then read until the node closes."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
        for part in parts:
            writer.write(part)
            await writer.drain()
            await asyncio.sleep(pause_s)
        try:
            async with asyncio.timeout(5):
                return await reader.read()
        except ConnectionResetError:
            return b""
        finally:
            writer.close()


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def limited_api() -> AsyncIterator[ApiClient]:
    """A node with limits that a test can reach."""
    limits = """
    [limits]
    connections = 4
    watch_waiters = 2
    header_timeout_s = 0.3
    body_timeout_s = 0.3
    shutdown_timeout_s = 1
    """
    async with ready_node_and_client(extra_toml=limits) as (_, api):
        yield api


async def test_slow_first_header_is_aborted(limited_api: ApiClient):
    raw = RawClient(limited_api.base_url)
    started_at = time.monotonic()
    # The node closes without a response after half a header, and after no data at all.
    assert await raw.exchange(b"GET /livez HT") == b""
    assert await raw.exchange() == b""
    assert time.monotonic() - started_at < 2.0


@pytest.mark.parametrize(
    ("expect", "status"), [(b"\xff", 400), (b"x", 400), (b"100-Continue", 100)]
)
async def test_unknown_expect_header_is_rejected_without_logging(
    limited_api: ApiClient, caplog: pytest.LogCaptureFixture, expect: bytes, status: int
):
    sent = b"GET /no HTTP/1.1\r\nHost: x\r\nConnection: close\r\nExpect: %s\r\n\r\n" % expect
    assert int((await RawClient(limited_api.base_url).exchange(sent)).split()[1]) == status
    assert not any(record.exc_info for record in caplog.records)


async def test_a_header_may_come_in_pieces(limited_api: ApiClient):
    response = await RawClient(limited_api.base_url).exchange(
        b"GET /livez HT", b"TP/1.1\r\nHost: x\r\n", b"Connection: close\r\n\r\n", pause_s=0.05
    )
    assert response.startswith(b"HTTP/1.1 200 OK")


async def test_slow_body_is_rejected(limited_api: ApiClient):
    response = await RawClient(limited_api.base_url).exchange(
        b"POST /v1/namespaces/n/shards HTTP/1.1\r\nHost: localhost\r\n"
        b"Content-Type: application/json\r\n"
        b"Content-Length: 20\r\n\r\n{"
    )
    assert b"422" in response.partition(b"\r\n")[0]
    assert b"the body did not arrive" in response


async def test_total_size_of_incoming_bodies_is_limited():
    piece = b" " * (5 << 20)
    head = (
        b"POST /v1/namespaces/%s/executors/e1/heartbeat HTTP/1.1\r\nHost: localhost\r\n"
        b"Content-Type: application/json\r\nContent-Length: %d\r\n\r\n"
    )
    limits = "[limits]\nbody_bytes = 16777216"
    async with ready_node_and_client(extra_toml=limits) as (_, api):
        ns_path = await api.create_namespace()
        name = namespace_name(ns_path).encode()
        async with contextlib.AsyncExitStack() as stack:
            readers = []
            for _ in range(4):
                port = int(api.base_url.rpartition(":")[2])
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                stack.callback(writer.close)
                # Each 5 MiB body lacks its last byte, so the node has to keep it in memory.
                writer.write(head % (name, len(piece) + 1) + piece)
                readers.append(reader)
            # Three bodies fit in 16 MiB. The fourth is rejected and its connection closed.
            reads = [asyncio.create_task(reader.readline()) for reader in readers]
            done, others = await asyncio.wait(reads, return_when=asyncio.FIRST_COMPLETED)
            assert [item.result().split()[1] for item in done] == [b"429"]
            assert (
                await api.heartbeat(ns_path, "e1")
            ).status == 200  # small bodies arrive in one read
            for item in others:
                item.cancel()
        # A disconnect frees its share.
        json_headers = {"Content-Type": "application/json"}
        # A body of 15 MiB fits only after the node has dropped all three incomplete ones.
        body = b'{"incarnation":"e1-1","sequence":2}' + b" " * (15 << 20)

        async def is_accepted() -> bool:
            path = f"{api.base_url}{ns_path}/executors/e1/heartbeat"
            async with api.session.post(
                path, data=io.BytesIO(body), headers=json_headers
            ) as response:
                return response.status != 429

        await until(is_accepted)


@pytest.mark.parametrize(
    "raw_request",
    [
        b"GET / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
        b"GET /livez\x00 HTTP/1.1\r\nHost: x\r\n\r\n",
        b"\x16\x03\x01\r\n\r\n",
        b"GET /livez HTTP/1.1\r\nHost: x\r\nA: " + b"a" * 70_000 + b"\r\n\r\n",
        b"GET /livez HTTP/1.1\r\nHost: x\r\n" + b"A: b\r\n" * 5000 + b"\r\n",
    ],
)
async def test_malformed_http_gets_400_and_is_closed(limited_api: ApiClient, raw_request: bytes):
    response = await RawClient(limited_api.base_url).exchange(raw_request)
    assert response.startswith((b"HTTP/1.1 400", b"HTTP/1.0 400"))


async def test_long_poll_limit_is_enforced_and_slots_are_freed(limited_api: ApiClient):
    ns_path = await limited_api.create_namespace()
    cursor = (await limited_api.get(f"{ns_path}/routing")).body["cursor"]
    path = f"{ns_path}/routing?after={cursor}&wait=20s"
    polls = [asyncio.ensure_future(limited_api.get(path)) for _ in range(2)]
    await wait_for_polls(limited_api, count=2)
    response = await limited_api.get(path)
    assert (response.status, response.reason) == (429, "too_many_waiters")
    assert response.headers["Retry-After"] == "1"
    polls[0].cancel()  # a disconnect frees the slot at once
    await asyncio.gather(polls[0], return_exceptions=True)
    await wait_for_polls(limited_api, count=1)
    third = asyncio.ensure_future(limited_api.get(path))
    await wait_for_polls(limited_api, count=2)
    assert not third.done()
    await limited_api.join(ns_path, "e1")
    assert {reply.status for reply in await asyncio.gather(polls[1], third)} == {200}


async def test_waiting_lookups_use_long_poll_slots(limited_api: ApiClient):
    ns_path = await limited_api.create_namespace()
    # There is no executor yet, so these two lookups wait for an owner and take both slots.
    waiting = [
        asyncio.ensure_future(limited_api.get(f"{ns_path}/shards/{key}/owner")) for key in "ab"
    ]
    await wait_for_polls(limited_api, count=2)
    assert (await limited_api.get(f"{ns_path}/shards/c/owner")).reason == "too_many_waiters"
    await limited_api.join(ns_path, "e1")
    assert {response.status for response in await asyncio.gather(*waiting)} == {200}


async def test_a_stopping_node_releases_its_long_polls_at_once():
    async with ready_node_and_client() as (node, api):
        ns_path = await api.create_namespace()
        cursor = (await api.get(f"{ns_path}/routing")).body["cursor"]
        polls = [
            asyncio.ensure_future(api.get(f"{ns_path}/routing?after={cursor}&wait=60s"))
            for _ in range(20)
        ]
        await until(lambda: node.app[APP_CONTEXT].polls.count == len(polls))
        started_at = time.monotonic()
        await node.stop()
        responses = await asyncio.gather(*polls)
        assert {(response.status, response.reason) for response in responses} == {
            (503, "shutting_down")
        }
        assert time.monotonic() - started_at < 2.0


async def test_shutdown_closes_silent_connections():
    async with ready_node_and_client() as (node, api):
        idle = asyncio.ensure_future(RawClient(api.base_url).exchange())
        await asyncio.sleep(0.05)
        started_at = time.monotonic()
        await node.stop()
        assert await idle == b""
        assert time.monotonic() - started_at < 2.0


async def test_port_in_use_is_reported(api: ApiClient):
    (settings,) = cluster_settings(api_port=int(api.base_url.rpartition(":")[2]))
    with pytest.raises(StartError, match="cannot start"):
        async with running_nodes(settings):
            pass
