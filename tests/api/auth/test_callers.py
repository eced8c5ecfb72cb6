"""How real nodes identify API callers: auditing, token changes, rate limits and scopes.

The token labelled `boss` is an operator's, and `eye` is a viewer's. A node watches its tokens file,
and `node.reload()` forces a read; it logs `tokens_read`, or `tokens_kept` if the file is invalid.
Nodes without tokens must still reject requests that a foreign web page makes.

`tokens` manages the tokens file: `add` and `revoke` rewrite it, and `bearer(label)` returns a
token's `Authorization` header. `node.app[APP_CONTEXT].access.tokens` holds the tokens that a
node has loaded. `close_claim_window` ends a namespace's claim window, so that shards can be
assigned.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from coordinator.api.app import APP_CONTEXT
from coordinator.api.auth.rate_limit import FAILURES_MAX
from coordinator.node import Node, StartError
from tests.api.client import ApiClient, api_client
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.responses import ApiResponse
from tests.api.tokens_file import TokensFile, write_tokens_file
from tests.claim_window import close_claim_window
from tests.waiting import until

JOBS_SETTINGS = '[namespaces.jobs]\nkind = "open"\npolicy = { initial_hold_s = 0.0 }\n'
NS = "/v1/namespaces/jobs"
HEARTBEAT: dict[str, Any] = {"incarnation": "i1", "sequence": 1, "joining": True, "host": "h1"}


@pytest.fixture
def tokens(tmp_path: Path) -> TokensFile:
    return write_tokens_file(tmp_path, boss={"role": "operator"}, eye={"role": "viewer"})


@contextlib.asynccontextmanager
async def secured_nodes(
    tokens: TokensFile, count: int = 1
) -> AsyncIterator[tuple[list[Node], list[ApiClient]]]:
    """Run nodes with these tokens and a ready namespace."""
    settings = cluster_settings(count, extra_toml=tokens.settings_toml + JOBS_SETTINGS)
    async with contextlib.AsyncExitStack() as stack:
        nodes = await stack.enter_async_context(running_nodes(*settings))
        callers = [await stack.enter_async_context(api_client(node)) for node in nodes]
        await until(lambda: all("jobs" in node.store.state.namespaces for node in nodes))
        await close_claim_window(nodes, "jobs")
        yield nodes, callers


async def send_action(
    caller: ApiClient, token: dict[str, str], path: str = f"{NS}/balance/pause"
) -> ApiResponse:
    """Send an operator action with these headers. By default, it pauses the balancer."""
    return await caller.request("POST", path, {"reason": "test"}, headers=token)


async def test_action_is_recorded_under_the_token_label(tokens: TokensFile):
    async with secured_nodes(tokens) as (_, (api,)):
        # The forwarding headers claim another caller, but the token decides.
        sent = tokens.bearer("boss") | {"X-Forwarded-By": "n9", "X-Forwarded-Caller": "10.9.9.9"}
        assert (await send_action(api, sent)).status == 200
        response = await api.get(f"{NS}/balance", **tokens.bearer("eye"))
        assert response.body["pause"]["by"] == "boss"
        events = await api.get(f"{NS}/events", **tokens.bearer("eye"))
        assert "boss" in {event["by"] for event in events.body["events"]}


async def test_action_is_logged_with_actor_and_outcome(
    tokens: TokensFile, caplog: pytest.LogCaptureFixture
):
    caplog.set_level(logging.INFO, "coordinator.api")
    async with secured_nodes(tokens) as (_, (api,)):
        await send_action(api, tokens.bearer("boss"))
        delete_path = f"{NS}?confirm=jobs&dry_run=true"
        await api.request("DELETE", delete_path, headers=tokens.bearer("boss"))
        await send_action(api, tokens.bearer("boss"), f"{NS}/shards/none/drain")
        await send_action(api, tokens.bearer("eye"))
    # An audit line starts with `order`. The viewer's forbidden request is not audited.
    lines = [line.getMessage() for line in caplog.records if line.getMessage()[:6] == "order "]
    assert lines == [
        f"order by=boss method=POST path={NS}/balance/pause came_to=done",
        f"order by=boss method=DELETE path={delete_path} came_to=done",
        f"order by=boss method=POST path={NS}/shards/none/drain came_to=shard_not_found",
    ]


async def test_leader_authorizes_and_records_a_forwarded_action(tokens: TokensFile):
    async with secured_nodes(tokens, count=3) as (nodes, callers):
        leader = next(node for node in nodes if node.leader.is_leading)
        (follower, *_) = [
            caller for node, caller in zip(nodes, callers, strict=True) if node is not leader
        ]
        assert (await send_action(follower, tokens.bearer("boss"))).status == 200
        assert leader.store.state.namespaces["jobs"].info.pause.by == "boss"
        # A token that only the follower knows is rejected by the leader.
        store = leader.app[APP_CONTEXT].access.tokens
        tokens.revoke("boss")
        await until(lambda: leader.app[APP_CONTEXT].access.tokens is not store)
        others = [node for node in nodes if node is not leader]
        for node in others:
            node.app[APP_CONTEXT].access.set_tokens(store)
        response = await send_action(follower, tokens.bearer("boss"))
        assert (response.status, response.reason) == (401, "unauthenticated")
        assert response.headers["WWW-Authenticate"].startswith("Bearer")


async def test_tokens_can_be_added_and_revoked_while_running(tokens: TokensFile):
    async with secured_nodes(tokens) as ((node,), (api,)):
        tokens.add("boss-2", role="operator")
        await until(lambda: "boss-2" in (node.app[APP_CONTEXT].access.tokens or set()).labels)
        for label in ("boss", "boss-2"):
            assert (await send_action(api, tokens.bearer(label))).status == 200
        tokens.revoke("boss")
        await until(lambda: "boss" not in node.app[APP_CONTEXT].access.tokens.labels)
        assert (await send_action(api, tokens.bearer("boss"))).status == 401
        assert (await send_action(api, tokens.bearer("boss-2"))).status == 200


async def test_token_revoked_during_a_long_poll_gets_no_data(tokens: TokensFile):
    async with secured_nodes(tokens) as ((node,), (api,)):
        cursor = (await api.get(f"{NS}/events", **tokens.bearer("eye"))).body["cursor"]
        path = f"{NS}/events?after={cursor}&wait=30s"
        polls = [
            asyncio.ensure_future(api.get(path, **tokens.bearer(label)))
            for label in ("eye", "boss")
        ]
        await until(lambda: node.app[APP_CONTEXT].polls.count == 2)
        tokens.revoke("eye")
        await until(lambda: "eye" not in node.app[APP_CONTEXT].access.tokens.labels)
        assert (await send_action(api, tokens.bearer("boss"))).status == 200
        revoked_response, valid_response = await asyncio.gather(*polls)
        assert (revoked_response.status, valid_response.status) == (401, 200)


async def test_invalid_file_keeps_the_previous_tokens(
    tokens: TokensFile, caplog: pytest.LogCaptureFixture
):
    caplog.set_level(logging.INFO)
    async with secured_nodes(tokens) as ((node,), (api,)):
        for corrupt in (
            lambda: tokens.path.write_text("[tokens"),
            lambda: tokens.path.chmod(0o644),
            tokens.path.unlink,
        ):
            caplog.clear()
            corrupt()
            node.reload()
            await until(lambda: "tokens_kept" in caplog.text)
            assert (await send_action(api, tokens.bearer("boss"))).status == 200
            assert (await send_action(api, {})).status == 401
        caplog.clear()
        tokens.write()
        node.reload()
        await until(lambda: "tokens_read" in caplog.text)


async def test_reload_rereads_a_file_that_looks_unchanged(
    tokens: TokensFile, caplog: pytest.LogCaptureFixture
):
    caplog.set_level(logging.INFO)
    async with secured_nodes(tokens) as ((node,), _):
        node.reload()
        await until(lambda: "tokens_read" in caplog.text)


async def test_invalid_file_prevents_startup(tokens: TokensFile):
    tokens.path.chmod(0o604)
    (settings,) = cluster_settings(extra_toml=tokens.settings_toml)
    with pytest.raises(StartError, match=r"open to others .*chmod 600"):
        Node(settings)


async def test_repeated_failures_get_429_but_valid_tokens_still_work(
    tokens: TokensFile, caplog: pytest.LogCaptureFixture
):
    async with secured_nodes(tokens) as ((node,), (api,)):
        caplog.clear()
        invalid_token = {"Authorization": "Bearer shc_wrong"}
        responses = [await send_action(api, invalid_token) for _ in range(FAILURES_MAX + 5)]
        assert [response.status for response in responses] == [401] * FAILURES_MAX + [429] * 5
        assert int(responses[-1].headers["Retry-After"]) > 1
        assert not {"X-Cluster-Id", "X-Leader"} & set(responses[-1].headers)
        assert (await send_action(api, tokens.bearer("boss"))).status == 200
        rejections = node.store.stats.rejected
        assert rejections["unknown_credential"] == FAILURES_MAX
        assert rejections["too_many_failures"] == 5

        # `turned_away` is the log event for a rejected request.
        assert caplog.text.count("turned_away") <= 2, "the log of rejections is rate-limited"
        assert "shc_wrong" not in caplog.text


async def test_token_rate_limit_is_enforced(tokens: TokensFile):
    tokens.add("slow", role="viewer", requests_per_s=0.001)
    async with secured_nodes(tokens) as (_, (api,)):
        assert (await api.get(NS, **tokens.bearer("slow"))).status == 200
        response = await api.get(NS, **tokens.bearer("slow"))
        assert (response.status, response.reason) == (429, "rate_limited")
        # At this rate, the next request is allowed in 1,000 s.
        assert int(response.headers["Retry-After"]) > 100
        assert (await api.get(NS, **tokens.bearer("eye"))).status == 200


@pytest.mark.parametrize(
    "header", ["", "Bearer", "Bearer ", "Basic Zm9v", "bearer\tx", "Token x", "Bearer x y"]
)
async def test_other_authentication_schemes_are_rejected(tokens: TokensFile, header: str):
    async with secured_nodes(tokens) as (_, (api,)):
        assert (await send_action(api, {"Authorization": header})).status == 401


async def test_token_in_the_query_is_neither_accepted_nor_echoed(tokens: TokensFile):
    async with secured_nodes(tokens) as (_, (api,)):
        path = f"{NS}?token={tokens['boss']}"
        assert (await api.get(path)).status == 401
        response = await api.get(path, **tokens.bearer("boss"))
        assert response.status == 422
        assert tokens["boss"] not in response.text


async def test_cross_site_actions_are_forbidden():
    async with (
        running_nodes(*cluster_settings(extra_toml=JOBS_SETTINGS)) as (node,),
        api_client(node) as api,
    ):
        await until(lambda: "jobs" in node.store.state.namespaces)
        for origin in ("http://evil.example", "null", f"http://evil.example/{api.base_url}"):
            response = await send_action(api, {"Origin": origin})
            assert (response.status, response.reason) == (403, "forbidden")
        assert (await send_action(api, {"Origin": api.base_url})).status == 200
        assert (await send_action(api, {})).status == 200


async def test_loopback_node_checks_the_host_header():
    async with (
        running_nodes(*cluster_settings(extra_toml=JOBS_SETTINGS)) as (node,),
        api_client(node) as api,
    ):
        await until(lambda: "jobs" in node.store.state.namespaces)
        port = api.base_url.rpartition(":")[2]
        for host in ("evil.example", f"evil.example:{port}", "[::1", "127.0.0.1.evil.example"):
            response = await api.get("/v1/namespaces", Host=host)
            assert (response.status, response.reason) == (403, "forbidden")
        for host in (f"localhost:{port}", f"127.0.0.1:{port}", "[::1]:7070"):
            assert (await api.get("/v1/namespaces", Host=host)).status == 200
        assert (await api.get("/livez", Host="anything.example")).status == 200


async def test_executor_scope_is_enforced(tokens: TokensFile):
    tokens.add("one", role="executor", namespaces=["jobs"], executors=["e-*"])
    token = tokens.bearer("one")
    async with secured_nodes(tokens) as (_, (api,)):
        assert (await api.post(f"{NS}/executors/e-1/heartbeat", HEARTBEAT, **token)).status == 200
        for method, path in (
            ("POST", "executors/f-1/heartbeat"),
            ("GET", "executors/f-1/assignments?incarnation=i1"),
            ("POST", "executors/f-1/acks"),
            ("DELETE", "executors/f-1?incarnation=i1"),
        ):
            response = await api.request(method, f"{NS}/{path}", headers=token)
            assert (response.status, response.reason) == (403, "forbidden"), path


async def test_host_scoped_token_cannot_take_a_name_from_another_host(tokens: TokensFile):
    for host in ("h1", "h2"):
        tokens.add(host, role="executor", namespaces=["jobs"], hosts=[host])
    h1_token, h2_token = tokens.bearer("h1"), tokens.bearer("h2")
    async with secured_nodes(tokens) as (_, (api,)):
        path = f"{NS}/executors/e1"

        # The token of h2 can neither claim to be on h1, nor take over the name once h1 has it.
        lying = await api.post(f"{path}/heartbeat", HEARTBEAT, **h2_token)
        assert lying.reason == "forbidden", "the heartbeat claims host h1"
        assert (await api.post(f"{path}/heartbeat", HEARTBEAT, **h1_token)).status == 200
        steal = HEARTBEAT | {"incarnation": "i2", "host": "h2"}
        assert (await api.post(f"{path}/heartbeat", steal, **h2_token)).reason == "forbidden"

        # It cannot act for the existing incarnation either, while the token of h1 can.
        for method, rest, body in (
            ("GET", "/assignments?incarnation=i1", None),
            ("POST", "/acks", {"incarnation": "i1"}),
            ("DELETE", "?incarnation=i1", None),
        ):
            responses = [
                await api.request(method, f"{NS}/executors/{name}{rest}", body, headers=h2_token)
                for name in ("e1", "absent")
            ]
            # The error does not reveal whether the executor exists.
            assert {response.reason for response in responses} == {"forbidden"}
            assert responses[0].body["detail"] == responses[1].body["detail"]
            assert (await api.request(method, path + rest, body, headers=h1_token)).status < 300
        repeated = await api.request("DELETE", f"{path}?incarnation=i1", headers=h1_token)
        assert repeated.status == 204, "deregistering is idempotent"


async def test_host_scoped_token_cannot_take_another_hosts_reservation(tokens: TokensFile):
    for host in ("h1", "h2"):
        tokens.add(host, role="executor", namespaces=["jobs"], hosts=[host])
    h1_token, h2_token = tokens.bearer("h1"), tokens.bearer("h2")
    path = f"{NS}/executors/e1"
    leaving = HEARTBEAT | {
        "sequence": 2,
        "joining": False,
        "status": "leaving",
        "back_within_s": 20,
    }
    async with secured_nodes(tokens) as ((node,), (api,)):
        # e1 joins on h1, gets the shard "a", and leaves for a restart.
        assert (await api.post(f"{path}/heartbeat", HEARTBEAT, **h1_token)).status == 200
        assert (await api.get(f"{NS}/shards/a/owner", **tokens.bearer("boss"))).status == 200
        assert (await api.post(f"{path}/heartbeat", leaving, **h1_token)).status == 200
        left = await api.request("DELETE", f"{path}?incarnation=i1", headers=h1_token)
        assert left.status == 204
        assert "e1" in node.store.state.namespaces["jobs"].reservations

        # Only the token of h1 may rejoin under that name and get the shard back.
        steal = HEARTBEAT | {"incarnation": "i2", "host": "h2"}
        assert (await api.post(f"{path}/heartbeat", steal, **h2_token)).reason == "forbidden"
        rejoin = HEARTBEAT | {"incarnation": "i3"}
        assert (await api.post(f"{path}/heartbeat", rejoin, **h1_token)).status == 200
        assert list(node.store.state.namespaces["jobs"].owned("e1")) == ["a"]
