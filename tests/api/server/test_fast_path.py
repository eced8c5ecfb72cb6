"""The fast path sends the same responses as the ordinary path, in order, or falls back to it.

`fast_path_counts` counts the requests that the fast path accepted (True) and declined (False). An
accepted request can still fall back later, for example to commit a change.
`via_ordinary_path(path)` forces the ordinary path. A heartbeat is answered only after a quorum has
confirmed the leader, which `DelayedConfirmations` lets a test postpone.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. Helpers for comparing and ordering responses:
- `comparable_parts` reduces a response to its status, body and the headers that do not vary.
- `encode_get(path, id)` returns the bytes of a GET request with that request ID.
- `read_ids_of_ok_responses` asserts that each response is a 200, and returns their request IDs.
"""

import asyncio
import json
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from coordinator.api import APP_CONTEXT
from coordinator.api.handlers import executors
from coordinator.consensus import Confirmation
from coordinator.node import Node
from tests.api.client import (
    ApiClient,
    api_client,
    namespace_name,
    ready_node_and_client,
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
from tests.api.responses import ApiResponse
from tests.api.tokens_file import write_tokens_file
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def create_owned_shard(api: ApiClient) -> str:
    """Create a namespace in which e1 owns the shard "7", and return its URL path."""
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    await until(lambda: _is_owned(api, ns_path))
    await api.get(ns_path, Host="127.0.0.1")  # raw requests use this Host, which must be known
    return ns_path


async def _is_owned(api: ApiClient, ns_path: str) -> bool:
    return (await api.get(f"{ns_path}/shards/7/owner")).status == 200


@pytest.mark.parametrize("query", ["", "?consistency=local", "?consistency=linearizable"])
async def test_both_paths_return_the_same_owner(
    api: ApiClient, fast_path_counts: Counter[str], query: str
):
    ns_path = await create_owned_shard(api)
    fast_path_counts.clear()
    fast = await api.get(f"{ns_path}/shards/7/owner{query}")
    assert fast_path_counts == {"accepted": 1}
    ordinary = await api.get(f"{via_ordinary_path(f'{ns_path}/shards/7/owner')}{query}")
    assert fast_path_counts == {"accepted": 1, "declined": 1}
    assert comparable_parts(fast) == comparable_parts(ordinary)
    assert set(fast.headers) == set(ordinary.headers)


@pytest.mark.parametrize("media", ["application/json", "application/msgpack"])
async def test_both_paths_handle_a_heartbeat_alike_and_count_it_once(
    api: ApiClient, node: Node, fast_path_counts: Counter[str], media: str
):
    ns_path = await create_owned_shard(api)
    encode = msgspec.json.encode if media == "application/json" else msgspec.msgpack.encode
    path = f"{ns_path}/executors/e1/heartbeat"
    headers = {"Content-Type": media, "Accept": media, "X-Request-Id": "mine"}
    epoch = (await api.look_up_owner(ns_path, "7"))["epoch"]

    async def send_heartbeat(sequence: int, path: str) -> ApiResponse:
        body = {"incarnation": "e1-a", "sequence": sequence, "host": "h1", "address": "e1:1"}
        body["shards"] = {"7": {"epoch": epoch, "load": 0.5}}
        return await api.request("POST", path, data=encode(body), headers=headers)

    route = "/v1/namespaces/{namespace}/executors/{executor}/heartbeat"
    stats, heartbeat_counts = node.store.stats, node.app[APP_CONTEXT].leader.heartbeats_total
    before = stats.responses[route, 200], heartbeat_counts["ok"]
    fast_path_counts.clear()
    fast = await send_heartbeat(sequence=2, path=path)
    assert fast_path_counts == {"accepted": 1}
    assert (stats.responses[route, 200], heartbeat_counts["ok"]) == (before[0] + 1, before[1] + 1)
    ordinary = await send_heartbeat(sequence=3, path=via_ordinary_path(path))
    assert fast_path_counts == {"accepted": 1, "declined": 1}
    assert comparable_parts(fast) == comparable_parts(ordinary)
    assert fast.headers["X-Request-Id"] == ordinary.headers["X-Request-Id"] == "mine"
    view = node.app[APP_CONTEXT].leader.view(namespace_name(ns_path))
    assert view is not None
    _, soft_state = view
    # The reported load has reached the leader's soft state.
    assert soft_state.loads.smoothed("7") == 0.5


async def test_commits_and_errors_fall_back_with_their_body(
    api: ApiClient, fast_path_counts: Counter[str]
):
    ns_path = await api.create_namespace()
    joined = await api.heartbeat(ns_path, "e1")
    assert (joined.status, fast_path_counts["accepted"]) == (200, 0), (
        "a join skips the fast path, which would cost it a second confirmation"
    )
    moved = await api.heartbeat(ns_path, "e1", sequence=2, joining=False, address="elsewhere:1")
    assert (moved.status, fast_path_counts["accepted"]) == (200, 1), (
        "accepted, then fell back to commit"
    )
    response = await api.get(f"{ns_path}/executors/e1")
    assert response.body["address"] == "elsewhere:1"

    # Invalid requests get the errors of the ordinary path.
    assert (await api.heartbeat(ns_path, "e1", sequence=1)).reason == "stale_sequence"
    assert (await api.heartbeat(ns_path, "e1", sequence=3, capacity=-1)).reason == "invalid"
    assert (
        await api.heartbeat(ns_path, "e1", sequence=3, incarnation="other", joining=False)
    ).status == 409
    assert (await api.get(f"{ns_path}/shards/%00/owner")).reason == "invalid"
    assert (await api.get(f"{ns_path}/shards/7/owner?creat=true")).reason == "invalid"
    assert (await api.get("/v1/namespaces/nowhere/shards/7/owner")).status == 404


@pytest.mark.parametrize(
    "header",
    [
        {"Origin": "http://127.0.0.1"},
        {"Connection": "close"},
        {"Content-Encoding": "identity"},
        {"Host": "never-heard-of.localhost"},
    ],
)
async def test_unsupported_headers_use_the_ordinary_path(
    api: ApiClient, fast_path_counts: Counter[str], header: dict[str, str]
):
    ns_path = await create_owned_shard(api)
    fast_path_counts.clear()
    await api.get(f"{ns_path}/shards/7/owner", **header)
    assert fast_path_counts == {"declined": 1}


# Ordering on one connection


def raw_heartbeat(ns_path: str, sequence: int, request_id: str) -> bytes:
    """Return the bytes of a heartbeat of e1."""
    body = json.dumps(
        {"incarnation": "e1-a", "sequence": sequence, "host": "h1", "address": "e1:1"}
    )
    return (
        f"POST {ns_path}/executors/e1/heartbeat HTTP/1.1\r\nHost: 127.0.0.1\r\n"
        f"X-Request-Id: {request_id}\r\nContent-Type: application/json\r\n"
        f"Content-Length: {len(body)}\r\n\r\n{body}"
    ).encode()


class DelayedConfirmations:
    """Delays the fast path's leadership confirmations until the test releases them.

    `cancelled_count` counts those that the node has cancelled by calling their `forget`.
    """

    def __init__(self, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
        self.pending: list[Callable[[], None]] = []
        self.cancelled_count = 0
        when_confirmed = node.consensus.when_confirmed

        def when_confirmed_delayed(callback: Any, **options: float) -> Confirmation:
            if "timeout_s" in options:  # the ordinary path
                return when_confirmed(callback, **options)
            confirmation = when_confirmed(
                lambda result: self.pending.append(lambda: callback(result))
            )
            forget = confirmation.forget

            class CountingConfirmation:
                def forget(_self) -> None:  # noqa: N805 - the test's own `self` is meant
                    self.cancelled_count += 1
                    forget()

            return CountingConfirmation()  # type: ignore[return-value]

        monkeypatch.setattr(node.consensus, "when_confirmed", when_confirmed_delayed)

    async def release(self) -> None:
        await until(self.has_pending)
        self.pending.pop(0)()

    async def has_pending(self) -> bool:
        return bool(self.pending)


async def test_pipelined_responses_keep_their_order(api: ApiClient, node: Node):
    ns_path = await create_owned_shard(api)
    fast_url, ordinary_url = (
        f"{ns_path}/shards/7/owner",
        via_ordinary_path(f"{ns_path}/shards/7/owner"),
    )
    async with raw_connection(node) as (reader, writer):
        # Four requests in one write.
        writer.write(
            raw_heartbeat(ns_path, sequence=2, request_id="a")
            + encode_get(fast_url, request_id="b")
            + encode_get(ordinary_url, request_id="c")
            + raw_heartbeat(ns_path, sequence=3, request_id="d")
        )
        assert await read_ids_of_ok_responses(reader, count=4) == ["a", "b", "c", "d"]

        # Three separate writes. The node gets to run before the last one.
        for number, sent in enumerate(
            (
                raw_heartbeat(ns_path, sequence=4, request_id="e"),
                encode_get(ordinary_url, request_id="f"),
                encode_get(fast_url, request_id="g"),
            )
        ):
            writer.write(sent)
            await writer.drain()
            if number == 1:
                await asyncio.sleep(0)
        assert await read_ids_of_ok_responses(reader, count=3) == ["e", "f", "g"]
        content = raw_heartbeat(ns_path, sequence=5, request_id="h") + encode_get(
            fast_url, request_id="i"
        )
        for at in range(0, len(content), 50):  # headers and bodies in pieces
            writer.write(content[at : at + 50])
            await asyncio.sleep(0)
        assert await read_ids_of_ok_responses(reader, count=2) == ["h", "i"]


async def test_request_with_a_cached_header_falls_back_with_its_own_body(
    api: ApiClient, node: Node
):
    """A header that repeats on a connection is not parsed again, but each body must be read.

    Each round changes the address, which needs a commit and so the ordinary path.
    """
    ns_path = await create_owned_shard(api)
    async with raw_connection(node) as (reader, writer):
        for number in range(40):  # more than aiohttp's limit of queued requests
            for sequence in (2, 3):  # the first needs a commit, the second fills the cache
                sent = raw_heartbeat(ns_path, 1_000 * number + sequence, "same")
                writer.write(sent.replace(b"e1:1", b"e:%02d" % number))
                assert await read_ids_of_ok_responses(reader, count=1) == ["same"]
            assert (await api.get(f"{ns_path}/executors/e1")).body["address"] == f"e:{number:02}"


@pytest.mark.parametrize(
    ("large_from", "interval_s", "delay_s"),
    [(2, 2.0, 0.02), (1, 0.32, 0.01), (1, 2.0, 0.0625), (1, 10.0, 0.064)],
)
async def test_large_fleet_batch_delay_is_a_fraction_of_the_interval(
    api: ApiClient,
    node: Node,
    monkeypatch: pytest.MonkeyPatch,
    *,
    large_from: int,
    interval_s: float,
    delay_s: float,
):
    """Heartbeats wait briefly, so that several share one leadership confirmation.

    The fleet has one executor, so it is large if `large_from` is 1. A small fleet waits 0.02 s; a
    large one waits 1/32 of the heartbeat interval, up to 0.064 s.
    """
    ns_path = await create_owned_shard(api)
    policy = {"lease_ttl_s": 60.0, "heartbeat_interval_s": interval_s}
    assert (await api.request("PATCH", ns_path, {"policy": policy})).status == 200
    monkeypatch.setattr(executors, "LARGE_FLEET", large_from)
    path = {"namespace": namespace_name(ns_path), "executor": "e1"}
    assert executors.batch_delay_s(node.app[APP_CONTEXT], path) == pytest.approx(delay_s)


async def test_request_behind_a_pending_one_waits_its_turn(
    api: ApiClient, node: Node, monkeypatch: pytest.MonkeyPatch
):
    ns_path = await create_owned_shard(api)
    confirmations = DelayedConfirmations(node, monkeypatch)
    async with raw_connection(node) as (reader, writer):
        writer.write(raw_heartbeat(ns_path, sequence=2, request_id="a"))
        await until(confirmations.has_pending)
        writer.write(encode_get(f"{ns_path}/shards/7/owner", request_id="b"))
        await writer.drain()
        await asyncio.sleep(0.05)
        await confirmations.release()
        assert await read_ids_of_ok_responses(reader, count=2) == ["a", "b"]


async def test_lease_is_not_renewed_before_leadership_is_confirmed(
    api: ApiClient, node: Node, monkeypatch: pytest.MonkeyPatch
):
    ns_path = await create_owned_shard(api)
    view = node.app[APP_CONTEXT].leader.view(namespace_name(ns_path))
    assert view is not None
    _, soft_state = view
    confirmations = DelayedConfirmations(node, monkeypatch)
    # A heartbeat's sequence number is recorded when it renews the lease.
    sequences = dict(soft_state.reports.sequences)
    async with raw_connection(node) as (reader, writer):
        writer.write(raw_heartbeat(ns_path, sequence=2, request_id="a"))
        await until(confirmations.has_pending)
        assert dict(soft_state.reports.sequences) == sequences
        await confirmations.release()
        assert await read_ids_of_ok_responses(reader, count=1) == ["a"]
    assert soft_state.reports.sequences["e1", "e1-a"] == 2


async def test_disconnect_cancels_the_pending_confirmation(
    api: ApiClient, node: Node, monkeypatch: pytest.MonkeyPatch
):
    ns_path = await create_owned_shard(api)
    confirmations = DelayedConfirmations(node, monkeypatch)
    async with raw_connection(node) as (_, writer):
        writer.write(raw_heartbeat(ns_path, sequence=2, request_id="a"))
        await until(confirmations.has_pending)

    async def is_cancelled() -> bool:
        return confirmations.cancelled_count == 1

    await until(is_cancelled)
    await confirmations.release()  # must be harmless


@pytest.mark.parametrize("address", ["e1:1", "e2:1"], ids=["same address", "new address to commit"])
async def test_shutdown_waits_for_a_pending_response(monkeypatch: pytest.MonkeyPatch, address: str):
    limits = "[limits]\nshutdown_timeout_s = 60"  # longer than the read timeout
    async with ready_node_and_client(extra_toml=limits) as (node, api):
        ns_path = await create_owned_shard(api)
        confirmations = DelayedConfirmations(node, monkeypatch)
        async with raw_connection(node) as (reader, writer):
            writer.write(
                encode_get(f"{ns_path}/shards/7/owner", request_id="first")
            )  # its Host is known from then on
            assert await read_ids_of_ok_responses(reader, count=1) == ["first"]
            writer.write(
                raw_heartbeat(ns_path, sequence=2, request_id="a").replace(
                    b"e1:1", address.encode()
                )
            )
            await until(confirmations.has_pending)
            stopping = asyncio.create_task(node._listener.stop())
            await asyncio.sleep(0.05)
            assert not stopping.done()
            await confirmations.release()
            assert await read_ids_of_ok_responses(reader, count=1) == ["a"]
            await asyncio.wait_for(stopping, 20)


async def test_pending_heartbeat_gets_503_when_the_node_stops(
    monkeypatch: pytest.MonkeyPatch,
):
    limits = "[limits]\nshutdown_timeout_s = 60"
    async with ready_node_and_client(extra_toml=limits) as (node, api):
        ns_path = await create_owned_shard(api)
        confirmations = DelayedConfirmations(node, monkeypatch)
        async with raw_connection(node) as (reader, writer):
            writer.write(encode_get(f"{ns_path}/shards/7/owner", request_id="first"))
            assert await read_ids_of_ok_responses(reader, count=1) == ["first"]

            # The incomplete second request must get no response.
            writer.write(
                raw_heartbeat(ns_path, sequence=2, request_id="a")
                + raw_heartbeat(ns_path, sequence=3, request_id="b")[:20]
            )
            await until(confirmations.has_pending)
            stopping = asyncio.create_task(node.stop())
            await asyncio.sleep(0.05)
            await confirmations.release()
            response = await asyncio.wait_for(reader.read(), 20)
            assert response.startswith(b"HTTP/1.1 503 ")
            assert response.count(b"HTTP/1.1") == 1
            await asyncio.wait_for(stopping, 20)


# Authorization


async def test_only_authorized_requests_are_taken_and_denials_count_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    tokens = write_tokens_file(
        tmp_path,
        router={"role": "router"},
        slow={"role": "router", "requests_per_s": 1000},
        narrow={"role": "router", "namespaces": ["other"]},
        boss={"role": "operator"},
    )
    async with (
        running_nodes(*cluster_settings(extra_toml=tokens.settings_toml)) as (node,),
        api_client(node) as api,
    ):
        api.session.headers.update(tokens.bearer("boss"))
        await wait_until_ready(api)
        ns_path = await create_owned_shard(api)
        path = f"{ns_path}/shards/7/owner"
        fast_path_counts = count_fast_path_requests(node, monkeypatch)
        rejections = node.store.stats.rejected

        async def look_up(**headers: str) -> tuple[int, bool]:
            """Return the status, and whether the fast path accepted the request."""
            fast_path_counts.clear()
            response = await api.get(path, **headers)
            return response.status, fast_path_counts["accepted"] == 1

        assert await look_up(**tokens.bearer("router")) == (200, True)
        # A token with a rate limit always takes the ordinary path.
        assert await look_up(**tokens.bearer("slow")) == (200, False)
        assert await look_up(**tokens.bearer("narrow")) == (403, False)
        assert rejections["forbidden"] == 1
        assert await look_up(Authorization="Bearer shc_unknown") == (401, False)
        assert await look_up(Authorization="Basic eA==") == (401, False)
        assert rejections["unknown_credential"] == 2
        response = await api.get(path, **tokens.bearer("router"))
        assert response.headers["X-Cluster-Id"]
        tokens.revoke("router")
        node.reload()

        async def is_unknown() -> bool:
            return await look_up(**tokens.bearer("router")) == (401, False)

        await until(is_unknown)


async def test_many_assignments_fall_back_with_the_same_response(
    api: ApiClient, fast_path_counts: Counter[str], monkeypatch: pytest.MonkeyPatch
):
    ns_path = await create_owned_shard(api)
    await api.look_up_owner(ns_path, "8")
    path = f"{ns_path}/executors/e1/assignments?incarnation=e1-a"
    fast_path_counts.clear()
    fast = await api.get(path)
    # e1 has two shards, which is now more than the fast path will list.
    monkeypatch.setattr(executors, "FAST_SHARDS_MAX", 1)
    deferred = await api.get(path)
    assert fast_path_counts == {"accepted": 1, "declined": 1}
    assert [entry["key"] for entry in deferred.body["assignments"]] == ["7", "8"]
    assert comparable_parts(fast) == comparable_parts(deferred)
