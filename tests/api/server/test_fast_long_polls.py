"""Long polls on the fast path behave like those on the ordinary path.

`fast_path_counts` counts the requests that the fast path accepted and declined. `via_ordinary_path`
changes a URL so that it is declined. The fast path accepts only a `Host` header that the ordinary
path has already checked.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace.
"""

import asyncio
import gc
from collections import Counter
from functools import partial
from pathlib import Path

import pytest
from aiohttp import web

from coordinator.api.app import APP_CONTEXT, FAST_PATH
from coordinator.api.server import connection
from coordinator.api.server.fast_path import PendingRequest
from coordinator.node import Node
from tests.api.client import (
    ApiClient,
    api_client,
    ready_node_and_client,
    wait_for_polls,
    wait_until_ready,
)
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.raw_http import (
    comparable_parts,
    count_fast_path_requests,
    encode_get,
    raw_connection,
    read_ids_of_ok_responses,
    via_ordinary_path,
)
from tests.api.server.polls import create_poll_urls
from tests.api.tokens_file import write_tokens_file
from tests.clock import idle_time
from tests.waiting import PATIENCE_S

pytestmark = pytest.mark.asyncio(loop_scope="session")


def known_host(node: Node) -> str:
    """Return the Host header that an `ApiClient` sends, which the node has already accepted."""
    host, port = node.settings.api_address
    return f"{host}:{port}"


@pytest.mark.parametrize(
    ("topic", "route"),
    [
        ("assignments", "/v1/namespaces/{namespace}/executors/{executor}/assignments"),
        ("routing", "/v1/namespaces/{namespace}/routing"),
    ],
)
async def test_both_paths_send_the_same_304(
    api: ApiClient, node: Node, fast_path_counts: Counter[str], topic: str, route: str
):
    urls = await create_poll_urls(api)
    path = f"{getattr(urls, topic)}&wait=50ms"
    response_counts = node.store.stats.responses
    before = response_counts[route, 304]
    fast_path_counts.clear()
    fast = await api.get(path, **{"X-Request-Id": "mine"})
    assert fast_path_counts == {"accepted": 1}
    assert response_counts[route, 304] == before + 1
    ordinary = await api.get(via_ordinary_path(path), **{"X-Request-Id": "mine"})
    assert fast_path_counts == {"accepted": 1, "declined": 1}
    assert fast.status == 304
    assert comparable_parts(fast) == comparable_parts(ordinary)
    assert set(fast.headers) == set(ordinary.headers)
    assert fast.headers["X-Request-Id"] == "mine"
    assert node.app[APP_CONTEXT].polls.count == 0


async def test_change_ends_the_poll_with_a_full_response(
    api: ApiClient, node: Node, fast_path_counts: Counter[str]
):
    urls = await create_poll_urls(api)
    fast_path_counts.clear()
    polls = [
        asyncio.ensure_future(api.get(f"{path}&wait=60s"))
        for path in (urls.assignments, urls.routing)
    ]
    await wait_for_polls(api, count=2)
    assert fast_path_counts == {"accepted": 2}
    await api.post(f"{urls.ns_path}/shards", {"keys": ["a"]})
    assignments, routing = await asyncio.gather(*polls)
    assert [assignment["key"] for assignment in assignments.body["assignments"]] == ["a"]
    assert routing.status == 200
    assert routing.body["cursor"] != urls.routing.partition("after=")[2]
    assert node.app[APP_CONTEXT].polls.count == 0


@pytest.mark.parametrize(
    "query",
    [
        "&wait=0s",
        "&wait=301s",
        "&wait=5m1s",
        "&wait=-1",
        "&wait=5parsecs",
        "&wait=50ms&wait=50ms",
        "&wait=50ms&wiat=1s",
        "&wait",
        "&wait=50ms&consistency=sideways",
    ],
)
async def test_zero_wait_or_invalid_query_uses_the_ordinary_path(
    api: ApiClient, fast_path_counts: Counter[str], query: str
):
    urls = await create_poll_urls(api)
    fast_path_counts.clear()
    response = await api.get(urls.routing + query)
    assert fast_path_counts == {"declined": 1}
    expected = (304, None) if query == "&wait=0s" else (422, "invalid")
    assert (response.status, response.reason) == expected
    ordinary = await api.get(via_ordinary_path(urls.routing + query))
    assert (response.status, response.reason) == (ordinary.status, ordinary.reason)


@pytest.mark.parametrize(
    ("wait", "counted"),
    [("0m0.05s", "accepted"), ("999ns", "accepted"), ("1.5%C2%B5s", "declined")],
)
async def test_both_paths_accept_the_durations_of_go(
    api: ApiClient, fast_path_counts: Counter[str], wait: str, counted: str
):
    path = f"{(await create_poll_urls(api)).routing}&wait={wait}"
    fast_path_counts.clear()
    assert (await api.get(path)).status == 304
    assert fast_path_counts == {counted: 1}
    assert (await api.get(via_ordinary_path(path))).status == 304


async def test_a_malformed_wait_is_rejected_although_the_response_needs_none(api: ApiClient):
    path = (await create_poll_urls(api)).assignments.partition("&after=")[0]
    assert (await api.get(f"{path}&wait=1m0s")).status == 200
    assert (await api.get(f"{path}&wait=soon")).invalid_field == "wait"


async def test_closed_or_unknown_incarnation_is_rejected_without_waiting(
    api: ApiClient, fast_path_counts: Counter[str]
):
    urls = await create_poll_urls(api)
    await api.heartbeat(urls.ns_path, "e1", incarnation="e1-b", joining=True)
    fast_path_counts.clear()
    assert (await api.get(f"{urls.assignments}&wait=50ms")).reason == "incarnation_closed"
    unknown = urls.assignments.replace("e1-a", "e1-c")
    assert (await api.get(f"{unknown}&wait=50ms")).reason == "executor_not_found"
    nameless = urls.assignments.replace("incarnation=e1-a&", "")
    assert (await api.get(f"{nameless}&wait=50ms")).reason == "invalid"
    assert fast_path_counts == {"declined": 3}


async def test_fast_path_bug_is_logged_and_falls_back(
    api: ApiClient, node: Node, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    urls = await create_poll_urls(api)
    await api.look_up_owner(urls.ns_path, "7")

    def broken(*_: object) -> bytes:
        raise RuntimeError("a defect")

    cursor = (await api.get(f"{urls.ns_path}/routing")).body["cursor"]
    for name in ("_render_ok", "_render_not_modified"):
        monkeypatch.setattr(node.app[FAST_PATH], name, broken)
    assert (await api.get(f"{urls.ns_path}/routing?after={cursor}&wait=50ms")).status == 304
    response = await api.get(f"{urls.ns_path}/shards/7/owner", **{"X-Request-Id": "mine"})
    assert response.status == 200
    # `express_failed` is the log event for a fast path bug.
    poll_failure, lookup_failure = (
        record for record in caplog.records if "express_failed" in record.getMessage()
    )
    # Each failure is logged under the ID of its own request. Only the lookup chose its ID.
    assert "request_id=mine" not in poll_failure.getMessage()
    assert "request_id=mine" in lookup_failure.getMessage()
    assert poll_failure.exc_info
    assert lookup_failure.exc_info
    assert node.app[APP_CONTEXT].polls.count == 0


async def test_a_disconnect_ends_the_poll(api: ApiClient, node: Node):
    urls = await create_poll_urls(api)
    # An executor closes its connection during an assignment poll.
    async with raw_connection(node) as (_, writer):
        url = f"{urls.assignments}&wait=60s"
        writer.write(encode_get(url, request_id="a", host=known_host(node)))
        await wait_for_polls(api, count=1)
    await wait_for_polls(api, count=0)
    # A router cancels its poll, which also closes the connection.
    poll = asyncio.ensure_future(api.get(f"{urls.routing}&wait=60s"))
    await wait_for_polls(api, count=1)
    poll.cancel()
    await wait_for_polls(api, count=0)


async def test_pipelining_during_a_poll_keeps_order_and_detects_disconnects(
    api: ApiClient, node: Node, fast_path_counts: Counter[str]
):
    urls = await create_poll_urls(api)
    encode = partial(encode_get, host=known_host(node))
    fast_path_counts.clear()
    async with raw_connection(node) as (reader, writer):
        # A request behind an open poll moves that poll to the ordinary path, and gets its response
        # second.
        writer.write(encode(f"{urls.routing}&wait=60s", request_id="a"))
        await wait_for_polls(api, count=1)
        assert fast_path_counts == {"accepted": 1}
        writer.write(encode(f"{urls.ns_path}/routing", request_id="b"))
        await writer.drain()
        await asyncio.sleep(0.05)  # lets the node read the second request
        await wait_for_polls(api, count=1)  # now on the ordinary path
        await api.post(f"{urls.ns_path}/shards", {"keys": ["a"]})
        assert await read_ids_of_ok_responses(reader, count=2) == ["a", "b"]

        # A disconnect frees the poll even if another request is queued behind it.
        await api.look_up_owner(urls.ns_path, "a")  # or its assignment would end the next poll
        cursor = (await api.get(f"{urls.ns_path}/routing")).body["cursor"]
        writer.write(encode(f"{urls.ns_path}/routing?after={cursor}&wait=60s", request_id="c"))
        await wait_for_polls(api, count=1)
        writer.write(encode(f"{urls.ns_path}/routing", request_id="d"))
        await writer.drain()
    await wait_for_polls(api, count=0)


async def test_a_poll_may_wait_for_longer_than_a_connection_may_be_idle(
    monkeypatch: pytest.MonkeyPatch,
):
    async with ready_node_and_client() as (node, api):
        urls = await create_poll_urls(api)
        fast_path_counts = count_fast_path_requests(node, monkeypatch)
        monkeypatch.setattr(connection, "KEEPALIVE_S", 0.15)  # for new connections
        with idle_time():
            async with raw_connection(node) as (reader, writer):
                writer.write(
                    encode_get(f"{urls.routing}&wait=500ms", request_id="a", host=known_host(node))
                )
                assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 304 ")
                assert fast_path_counts == {"accepted": 1}
                async with asyncio.timeout(PATIENCE_S):
                    assert await reader.read() == b"", "the connection closes once it is idle"


async def test_the_limit_on_open_polls_is_enforced(monkeypatch: pytest.MonkeyPatch):
    limits = "[limits]\nwatch_waiters = 1"
    async with ready_node_and_client(extra_toml=limits) as (node, api):
        urls = await create_poll_urls(api)
        fast_path_counts = count_fast_path_requests(node, monkeypatch)
        poll = asyncio.ensure_future(api.get(f"{urls.assignments}&wait=60s"))
        await wait_for_polls(api, count=1)
        assert fast_path_counts == {"accepted": 1}
        assert (await api.get(f"{urls.routing}&wait=60s")).reason == "too_many_waiters"
        poll.cancel()
        await wait_for_polls(api, count=0)


async def test_a_poll_without_room_gives_up_its_connection():
    async with ready_node_and_client() as (node, api):
        urls = await create_poll_urls(api)
        node.app[APP_CONTEXT].polls.has_room = lambda: False
        response = await api.get(f"{urls.assignments}&wait=1s")
        assert (response.reason, response.headers.get("Connection")) == (
            "too_many_waiters",
            "close",
        )


async def test_a_full_single_node_keeps_its_polls():
    async with ready_node_and_client() as (node, api):
        urls = await create_poll_urls(api)
        node.leader.admission.budget.total = 1
        assert (await api.get(f"{urls.assignments}&wait=0.01s")).status == 304


@pytest.mark.heavy
async def test_revoked_token_gets_401_when_the_poll_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    tokens = write_tokens_file(tmp_path, router={"role": "router"}, boss={"role": "operator"})
    async with (
        running_nodes(*cluster_settings(extra_toml=tokens.settings_toml)) as (node,),
        api_client(node) as api,
    ):
        api.session.headers.update(tokens.bearer("boss"))
        await wait_until_ready(api)
        urls = await create_poll_urls(api)
        fast_path_counts = count_fast_path_requests(node, monkeypatch)
        with idle_time():
            poll_that_times_out = asyncio.ensure_future(
                api.get(f"{urls.routing}&wait=2s", **tokens.bearer("router"))
            )
            poll_for_change = asyncio.ensure_future(
                api.get(f"{urls.routing}&wait=60s", **tokens.bearer("router"))
            )
            await wait_for_polls(api, count=2)
            assert fast_path_counts == {"accepted": 2}
            tokens.revoke("router")
            node.reload()
            assert (await poll_that_times_out).status == 401
        await api.post(f"{urls.ns_path}/shards", {"keys": ["a"]})
        assert (await poll_for_change).status == 401


async def test_shutdown_ends_polls_with_503():
    async with ready_node_and_client() as (node, api):
        urls = await create_poll_urls(api)
        polls = [
            asyncio.ensure_future(api.get(f"{path}&wait=60s"))
            for path in (urls.assignments, urls.routing)
        ]
        await wait_for_polls(api, count=2)
        await node.stop()
        responses = await asyncio.gather(*polls)
        for response in responses:
            assert (response.status, response.reason) == (503, "shutting_down")


@pytest.mark.parametrize("accept", ["application/json", "application/msgpack"])
@pytest.mark.parametrize("coding", ["identity", "gzip"])
async def test_both_paths_send_the_same_changes(
    api: ApiClient, fast_path_counts: Counter[str], accept: str, coding: str
):
    urls = await create_poll_urls(api)
    keys = [f"shard-{number}" for number in range(100)]
    await api.post(f"{urls.ns_path}/shards", {"keys": keys})
    await api.look_up_owner(urls.ns_path, keys[-1])
    headers = {"Accept": accept, "Accept-Encoding": coding}
    for path in (urls.assignments, urls.routing):
        fast_path_counts.clear()
        fast = await api.get(f"{path}&wait=5s", **headers)
        ordinary = await api.get(via_ordinary_path(f"{path}&wait=5s"), **headers)
        assert fast_path_counts == {"accepted": 1, "declined": 1}
        assert "shard-99" in str(fast.body)
        assert comparable_parts(fast) == comparable_parts(ordinary)


async def test_pending_requests_are_freed_without_garbage_collection(
    api: ApiClient, fast_path_counts: Counter[str]
):
    urls = await create_poll_urls(api)
    fast_path_counts.clear()
    gc.collect()
    gc.disable()
    try:
        await api.heartbeat(urls.ns_path, "e1", sequence=2)
        await api.get(f"{urls.routing}&wait=10ms")
        assert fast_path_counts == {"accepted": 2}
        # A `PendingRequest` is the fast path's record of a waiting request. With the collector
        # off, one that was part of a reference cycle would still exist.
        assert not [item for item in gc.get_objects(generation=0) if type(item) is PendingRequest]
    finally:
        gc.enable()


async def test_idle_connection_does_not_keep_its_last_response(api: ApiClient):
    """aiohttp keeps the last response of an open connection, so the node must clear its body."""
    ns_path = await api.create_namespace()
    raw = (await api.get(ns_path)).raw
    assert not [
        item for item in gc.get_objects() if type(item) is web.Response and item.body == raw
    ]


async def test_every_waiting_router_gets_a_response_before_any_gets_a_second(
    api: ApiClient, node: Node, monkeypatch: pytest.MonkeyPatch
):
    """Polls are woken in batches, here of one. A router that polls again must not overtake them."""
    monkeypatch.setattr("coordinator.store.watches.WOKEN_MAX", 1)
    urls = await create_poll_urls(api)
    order: list[str] = []

    async def run_router(*request_ids: str) -> None:
        """Send one poll after the other, all with the same old cursor."""
        url = f"{urls.routing}&wait=60s"
        async with raw_connection(node) as (reader, writer):
            for request_id in request_ids:
                writer.write(encode_get(url, request_id=request_id, host=known_host(node)))
                order.extend(await read_ids_of_ok_responses(reader, count=1))

    # One router disconnects after its first response. The other five poll again.
    routers = asyncio.gather(run_router("first"), *(run_router("first", "again") for _ in range(5)))
    await wait_for_polls(api, count=6)
    await api.post(f"{urls.ns_path}/shards", {"keys": ["a"]})
    await routers
    assert order == ["first"] * 6 + ["again"] * 5
