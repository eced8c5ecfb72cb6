"""The fast path sends the same responses as the ordinary path, or falls back to it.

`fast_path_counts` counts the requests that the fast path accepted and declined. `via_ordinary_path`
changes a URL so that it is declined. An accepted request can still fall back later, for example to
commit a change.

`api` is a client of the real `node` that the tests share. `create_namespace_with_owned_shard`
returns the URL path of a new namespace in which the simulated executor e1 (incarnation `e1-a`, host
h1, address `e1:1`) owns the shard "7".

One test covers how long the fast path delays heartbeats in order to batch them.
"""

from collections import Counter
from pathlib import Path

import msgspec
import pytest

from coordinator.api.app import APP_CONTEXT
from coordinator.api.handlers import assignments, heartbeats
from coordinator.node import Node
from tests.api.client import (
    ApiClient,
    api_client,
    namespace_name,
    wait_until_ready,
)
from tests.api.namespaces import create_namespace_with_owned_shard
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.raw_http import (
    comparable_parts,
    count_fast_path_requests,
    via_ordinary_path,
)
from tests.api.responses import ApiResponse
from tests.api.tokens_file import write_tokens_file
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.mark.parametrize("query", ["", "?consistency=local", "?consistency=linearizable"])
async def test_both_paths_return_the_same_owner(
    api: ApiClient, fast_path_counts: Counter[str], query: str
):
    ns_path = await create_namespace_with_owned_shard(api)
    fast_path_counts.clear()
    fast = await api.get(f"{ns_path}/shards/7/owner{query}")
    assert fast_path_counts == {"accepted": 1}
    ordinary = await api.get(via_ordinary_path(f"{ns_path}/shards/7/owner{query}"))
    assert fast_path_counts == {"accepted": 1, "declined": 1}
    assert comparable_parts(fast) == comparable_parts(ordinary)
    assert set(fast.headers) == set(ordinary.headers)


@pytest.mark.parametrize("media", ["application/json", "application/msgpack"])
async def test_both_paths_handle_a_heartbeat_alike_and_count_it_once(
    api: ApiClient, node: Node, fast_path_counts: Counter[str], media: str
):
    ns_path = await create_namespace_with_owned_shard(api)
    encode = msgspec.json.encode if media == "application/json" else msgspec.msgpack.encode
    path = f"{ns_path}/executors/e1/heartbeat"
    headers = {"Content-Type": media, "Accept": media, "X-Request-Id": "mine"}
    epoch = (await api.look_up_owner(ns_path, "7"))["epoch"]

    async def send_heartbeat(sequence: int, path: str) -> ApiResponse:
        body = {"incarnation": "e1-a", "sequence": sequence, "host": "h1", "address": "e1:1"}
        body["shards"] = {"7": {"epoch": epoch, "load": 0.5}}
        return await api.request("POST", path, data=encode(body), headers=headers)

    route = "/v1/namespaces/{namespace}/executors/{executor}/heartbeat"
    stats, heartbeat_counts = node.store.stats, node.app[APP_CONTEXT].leader.heartbeats.total
    responses_before, heartbeats_before = stats.responses[route, 200], heartbeat_counts["ok"]
    fast_path_counts.clear()
    fast = await send_heartbeat(sequence=2, path=path)
    assert fast_path_counts == {"accepted": 1}
    assert stats.responses[route, 200] == responses_before + 1
    assert heartbeat_counts["ok"] == heartbeats_before + 1
    ordinary = await send_heartbeat(sequence=3, path=via_ordinary_path(path))
    assert fast_path_counts == {"accepted": 1, "declined": 1}
    assert abs(ordinary.body["now_ms"] - fast.body["now_ms"]) < 600_000  # the leader's clock
    assert fast.body | {"now_ms": 0} == ordinary.body | {"now_ms": 0}
    assert comparable_parts(fast)[::2] == comparable_parts(ordinary)[::2]  # status and headers
    assert fast.headers["X-Request-Id"] == ordinary.headers["X-Request-Id"] == "mine"
    _, soft_state = node.app[APP_CONTEXT].leader.view(namespace_name(ns_path))
    # The reported load has reached the leader's soft state.
    assert soft_state.loads.smoothed("7") == 0.5


@pytest.mark.parametrize("codec", [msgspec.json, msgspec.msgpack], ids=["json", "msgpack"])
async def test_both_paths_accept_null_for_a_list_or_a_map(
    api: ApiClient, fast_path_counts: Counter[str], codec
):
    ns_path = await create_namespace_with_owned_shard(api)
    path = f"{ns_path}/executors/e1/heartbeat"
    headers = {"Content-Type": "application/" + codec.__name__.rpartition(".")[2]}
    body = {"incarnation": "e1-a", "host": "h1", "address": "e1:1", "traffic": {"errors": None}}
    body |= dict.fromkeys(["starting", "labels", "last_held"])
    fast_path_counts.clear()
    for sequence, url in [(2, path), (3, via_ordinary_path(path))]:
        data = codec.encode(body | {"sequence": sequence})
        assert (await api.request("POST", url, data=data, headers=headers)).status == 200
    assert fast_path_counts == {"accepted": 1, "declined": 1}


async def test_commits_and_errors_fall_back_with_their_body(
    api: ApiClient, fast_path_counts: Counter[str]
):
    ns_path = await api.create_namespace()
    # The fast path declines an unknown executor at once. Its join needs the ordinary path, and
    # trying both paths would have the leadership confirmed twice.
    assert (await api.heartbeat(ns_path, "e1")).status == 200
    assert fast_path_counts["accepted"] == 0
    # A change of address is accepted, and then falls back to be committed.
    assert (await api.heartbeat(ns_path, "e1", sequence=2, address="elsewhere:1")).status == 200
    assert fast_path_counts["accepted"] == 1
    response = await api.get(f"{ns_path}/executors/e1")
    assert response.body["address"] == "elsewhere:1"

    # Invalid requests get the errors of the ordinary path.
    assert (await api.heartbeat(ns_path, "e1", sequence=1)).reason == "stale_sequence"
    assert (await api.heartbeat(ns_path, "e1", sequence=3, capacity=-1)).reason == "invalid"
    response = await api.heartbeat(ns_path, "e1", sequence=3, incarnation="other", joining=False)
    assert response.status == 409
    assert (await api.get(f"{ns_path}/shards/%00/owner")).reason == "invalid"
    # A misspelt query parameter, and then an unknown namespace.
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
    ns_path = await create_namespace_with_owned_shard(api)
    fast_path_counts.clear()
    await api.get(f"{ns_path}/shards/7/owner", **header)
    assert fast_path_counts == {"declined": 1}


@pytest.mark.parametrize(
    ("is_large", "interval_s", "delay_s"),
    [(False, 2.0, 0.02), (True, 0.32, 0.32 / 32), (True, 2.0, 2.0 / 32), (True, 10.0, 0.064)],
)
async def test_large_fleet_batch_delay_is_a_fraction_of_the_interval(
    api: ApiClient,
    node: Node,
    monkeypatch: pytest.MonkeyPatch,
    *,
    is_large: bool,
    interval_s: float,
    delay_s: float,
):
    """Heartbeats wait briefly, so that several share one leadership confirmation.

    In a small fleet they wait 0.02 s, and in a large one 1/32 of their interval, up to 0.064 s.
    """
    ns_path = await create_namespace_with_owned_shard(api)
    policy = {"lease_ttl_s": 60.0, "heartbeat_interval_s": interval_s}
    assert (await api.request("PATCH", ns_path, {"policy": policy})).status == 200
    monkeypatch.setattr(heartbeats, "LARGE_FLEET", 1 if is_large else 2)  # e1 is the only executor
    path = {"namespace": namespace_name(ns_path), "executor": "e1"}
    assert heartbeats.batch_delay_s(node.app[APP_CONTEXT], path) == pytest.approx(delay_s)


async def test_only_authorized_requests_are_accepted_and_denials_count_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    tokens = write_tokens_file(
        tmp_path,
        router={"role": "router"},
        rate_limited={"role": "router", "requests_per_s": 1000},
        other_namespace={"role": "router", "namespaces": ["other"]},
        boss={"role": "operator"},
    )
    async with (
        running_nodes(*cluster_settings(extra_toml=tokens.settings_toml)) as (node,),
        api_client(node) as api,
    ):
        api.session.headers.update(tokens.bearer("boss"))
        await wait_until_ready(api)
        ns_path = await create_namespace_with_owned_shard(api)
        path = f"{ns_path}/shards/7/owner"
        fast_path_counts = count_fast_path_requests(node, monkeypatch)
        rejections = node.store.stats.rejected

        async def look_up(**headers: str) -> tuple[int, str]:
            """Return the status, and which of the two paths served the request."""
            fast_path_counts.clear()
            response = await api.get(path, **headers)
            return response.status, "fast" if fast_path_counts["accepted"] == 1 else "ordinary"

        assert await look_up(**tokens.bearer("router")) == (200, "fast")
        # A token with a rate limit always takes the ordinary path.
        assert await look_up(**tokens.bearer("rate_limited")) == (200, "ordinary")
        assert await look_up(**tokens.bearer("other_namespace")) == (403, "ordinary")
        assert rejections["forbidden"] == 1
        assert await look_up(Authorization="Bearer shc_unknown") == (401, "ordinary")
        assert await look_up(Authorization="Basic eA==") == (401, "ordinary")
        assert rejections["unknown_credential"] == 2
        # Only an authenticated client may see this header, and the fast path sends it too.
        response = await api.get(path, **tokens.bearer("router"))
        assert response.headers["X-Cluster-Id"]
        tokens.revoke("router")
        node.reload()

        async def is_router_token_rejected() -> bool:
            return await look_up(**tokens.bearer("router")) == (401, "ordinary")

        await until(is_router_token_rejected)


async def test_many_assignments_fall_back_with_the_same_response(
    api: ApiClient, fast_path_counts: Counter[str], monkeypatch: pytest.MonkeyPatch
):
    ns_path = await create_namespace_with_owned_shard(api)
    await api.look_up_owner(ns_path, "8")
    path = f"{ns_path}/executors/e1/assignments?incarnation=e1-a"
    fast_path_counts.clear()
    fast = await api.get(path)
    # e1 has two shards, which is now more than the fast path will list.
    monkeypatch.setattr(assignments, "FAST_SHARDS_MAX", 1)
    ordinary = await api.get(path)
    assert fast_path_counts == {"accepted": 1, "declined": 1}
    assert [entry["key"] for entry in ordinary.body["assignments"]] == ["7", "8"]
    assert comparable_parts(fast) == comparable_parts(ordinary)
