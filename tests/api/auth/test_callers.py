"""How real nodes identify API callers: auditing, token changes, rate limits and scopes.

`tokens` is the node's tokens file: `add` and `revoke` rewrite it, and `bearer(label)` returns a
token's `Authorization` header. A node watches that file, and `node.reload()` forces a read. It then
logs `tokens_read`, or `tokens_kept` if the file is invalid.

A token's *label* is its name in that file, and its *scope* lists the namespaces, executor names or
hosts for which it may act.
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from coordinator.api.app import APP_CONTEXT
from coordinator.api.auth.credentials import CHECK_EVERY_S
from coordinator.api.auth.rate_limit import FAILURES_MAX
from coordinator.node import Node, StartError
from tests.api.client import ApiClient, api_client
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.responses import ApiResponse
from tests.api.tokens_file import TokensFile, write_tokens_file
from tests.claim_window import close_claim_window
from tests.waiting import until

JOBS_SETTINGS = '[namespaces.jobs]\nkind = "open"\npolicy = { initial_hold_s = 0.0 }\n'
JOBS = "/v1/namespaces/jobs"
JOIN_ON_H1: dict[str, Any] = {"incarnation": "i1", "sequence": 1, "joining": True, "host": "h1"}


@pytest.fixture
def tokens(tmp_path: Path) -> TokensFile:
    return write_tokens_file(
        tmp_path,
        boss={"role": "operator"},
        viewer={"role": "viewer"},
        slow={"role": "viewer", "requests_per_s": 0.001},
        e_names={"role": "executor", "namespaces": ["jobs"], "executors": ["e-*"]},
        h1={"role": "executor", "namespaces": ["jobs"], "hosts": ["h1"]},
        h2={"role": "executor", "namespaces": ["jobs"], "hosts": ["h2"]},
    )


@pytest.fixture
async def node(tokens: TokensFile, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    """A node with these tokens and the namespace `jobs`. It notices changes of the file quickly."""
    assert CHECK_EVERY_S <= 1.0  # the manual promises a reload within a second
    monkeypatch.setattr("coordinator.api.auth.credentials.CHECK_EVERY_S", 0.02)
    settings = cluster_settings(extra_toml=tokens.settings_toml + JOBS_SETTINGS)
    async with running_nodes(*settings) as (node,):
        await close_claim_window([node], "jobs")
        yield node


@pytest.fixture
async def api(node: Node) -> AsyncIterator[ApiClient]:
    async with api_client(node) as client:
        yield client


async def pause_balancer(client: ApiClient, headers: dict[str, str]) -> ApiResponse:
    """Send an arbitrary operator action."""
    return await client.request(
        "POST", f"{JOBS}/balance/pause", {"reason": "test"}, headers=headers
    )


def loaded_labels(node: Node) -> frozenset[str]:
    """Return the labels of the tokens that the node accepts now."""
    return node.app[APP_CONTEXT].access.tokens.labels


async def test_action_is_recorded_under_the_token_label(tokens: TokensFile, api: ApiClient):
    # The forwarding headers claim another caller, but the token decides.
    headers = tokens.bearer("boss") | {"X-Forwarded-By": "n9", "X-Forwarded-Caller": "10.9.9.9"}
    assert (await pause_balancer(api, headers)).status == 200
    response = await api.get(f"{JOBS}/balance", **tokens.bearer("viewer"))
    assert response.body["pause"]["by"] == "boss"
    events = await api.get(f"{JOBS}/events", **tokens.bearer("viewer"))
    assert "boss" in {event["by"] for event in events.body["events"]}


async def test_action_is_logged_with_actor_and_outcome(
    tokens: TokensFile, api: ApiClient, caplog: pytest.LogCaptureFixture
):
    caplog.set_level(logging.INFO, "coordinator.api")
    await pause_balancer(api, tokens.bearer("boss"))
    delete_path = f"{JOBS}?confirm=jobs&dry_run=true"
    await api.request("DELETE", delete_path, headers=tokens.bearer("boss"))
    await api.post(f"{JOBS}/shards/none/drain", **tokens.bearer("boss"))
    await pause_balancer(api, tokens.bearer("viewer"))
    # An audit line starts with `order`, and `came_to` is the outcome. The viewer's forbidden
    # request is not audited.
    lines = [message for message in caplog.messages if message.startswith("order ")]
    assert lines == [
        f"order by=boss method=POST path={JOBS}/balance/pause came_to=done",
        f"order by=boss method=DELETE path={delete_path} came_to=done",
        f"order by=boss method=POST path={JOBS}/shards/none/drain came_to=shard_not_found",
    ]


async def test_leader_authorizes_and_records_a_forwarded_action(tokens: TokensFile):
    settings = cluster_settings(count=3, extra_toml=tokens.settings_toml + JOBS_SETTINGS)
    async with running_nodes(*settings) as nodes:
        await until(lambda: all("jobs" in node.store.state.namespaces for node in nodes))
        (leader,) = [node for node in nodes if node.leader.is_leading]
        follower = next(node for node in nodes if node is not leader)
        async with api_client(follower) as api:
            assert (await pause_balancer(api, tokens.bearer("boss"))).status == 200
            assert leader.store.state.namespaces["jobs"].info.pause.by == "boss"

            # Revoke the token everywhere, then make only the follower accept it again.
            tokens_with_boss = follower.app[APP_CONTEXT].access.tokens
            tokens.revoke("boss")
            for node in nodes:
                node.reload()
            await until(lambda: all("boss" not in loaded_labels(node) for node in nodes))
            follower.app[APP_CONTEXT].access.set_tokens(tokens_with_boss)
            response = await pause_balancer(api, tokens.bearer("boss"))
            assert (response.status, response.reason) == (401, "unauthenticated")
            assert response.headers["WWW-Authenticate"].startswith("Bearer")


async def test_tokens_can_be_added_and_revoked_while_running(
    tokens: TokensFile, node: Node, api: ApiClient
):
    tokens.add("boss-2", role="operator")
    await until(lambda: "boss-2" in loaded_labels(node))
    for label in ("boss", "boss-2"):
        assert (await pause_balancer(api, tokens.bearer(label))).status == 200
    tokens.revoke("boss")
    await until(lambda: "boss" not in loaded_labels(node))
    assert (await pause_balancer(api, tokens.bearer("boss"))).status == 401
    assert (await pause_balancer(api, tokens.bearer("boss-2"))).status == 200


async def test_token_revoked_during_a_long_poll_gets_no_data(
    tokens: TokensFile, node: Node, api: ApiClient
):
    cursor = (await api.get(f"{JOBS}/events", **tokens.bearer("viewer"))).body["cursor"]
    path = f"{JOBS}/events?after={cursor}&wait=30s"
    polls = [
        asyncio.ensure_future(api.get(path, **tokens.bearer(label))) for label in ("viewer", "boss")
    ]
    await until(lambda: node.app[APP_CONTEXT].polls.count == 2)
    tokens.revoke("viewer")
    await until(lambda: "viewer" not in loaded_labels(node))
    assert (await pause_balancer(api, tokens.bearer("boss"))).status == 200
    revoked_response, valid_response = await asyncio.gather(*polls)
    assert (revoked_response.status, valid_response.status) == (401, 200)


async def test_invalid_file_keeps_the_previous_tokens(
    tokens: TokensFile, node: Node, api: ApiClient, caplog: pytest.LogCaptureFixture
):
    caplog.set_level(logging.INFO)
    for corrupt in (
        lambda: tokens.path.write_text("[tokens"),
        lambda: tokens.path.chmod(0o644),  # a file that others can read is refused
        tokens.path.unlink,
    ):
        caplog.clear()
        corrupt()
        node.reload()
        await until(lambda: "tokens_kept" in caplog.text)
        assert (await pause_balancer(api, tokens.bearer("boss"))).status == 200
        assert (await pause_balancer(api, {})).status == 401

        # Restore the file, so that the next fault is its only one.
        caplog.clear()
        tokens.write()
        node.reload()
        await until(lambda: "tokens_read" in caplog.text)


async def test_reload_rereads_a_file_that_looks_unchanged(
    node: Node, caplog: pytest.LogCaptureFixture
):
    caplog.set_level(logging.INFO)
    node.reload()
    await until(lambda: "tokens_read" in caplog.text)


async def test_invalid_file_prevents_startup(tokens: TokensFile):
    tokens.path.chmod(0o604)
    (settings,) = cluster_settings(extra_toml=tokens.settings_toml)
    with pytest.raises(StartError, match=r"open to others .*chmod 600"):
        Node(settings)


async def test_repeated_failures_get_429_but_valid_tokens_still_work(
    tokens: TokensFile, node: Node, api: ApiClient, caplog: pytest.LogCaptureFixture
):
    caplog.clear()
    invalid_token = {"Authorization": "Bearer shc_wrong"}
    responses = [await pause_balancer(api, invalid_token) for _ in range(FAILURES_MAX + 5)]
    assert [response.status for response in responses] == [401] * FAILURES_MAX + [429] * 5
    assert int(responses[-1].headers["Retry-After"]) > 1
    # A rejected caller learns nothing about the cluster.
    assert not {"X-Cluster-Id", "X-Leader"} & set(responses[-1].headers)
    assert (await pause_balancer(api, tokens.bearer("boss"))).status == 200
    rejections = node.store.stats.rejected
    assert rejections["unknown_credential"] == FAILURES_MAX
    assert rejections["too_many_failures"] == 5

    # `turned_away` is the log event for a rejected request.
    assert caplog.text.count("turned_away") <= 2, "the log of rejections is rate-limited"
    assert "shc_wrong" not in caplog.text


async def test_token_rate_limit_is_enforced(tokens: TokensFile, api: ApiClient):
    assert (await api.get(JOBS, **tokens.bearer("slow"))).status == 200
    response = await api.get(JOBS, **tokens.bearer("slow"))
    assert (response.status, response.reason) == (429, "rate_limited")
    # At this rate, the next request is allowed in 1,000 s.
    assert int(response.headers["Retry-After"]) > 100
    assert (await api.get(JOBS, **tokens.bearer("viewer"))).status == 200


@pytest.mark.parametrize(
    "header", ["", "Bearer", "Bearer ", "Basic Zm9v", "bearer\tx", "Token x", "Bearer x y"]
)
async def test_malformed_headers_and_other_authentication_schemes_are_rejected(
    api: ApiClient, header: str
):
    assert (await pause_balancer(api, {"Authorization": header})).status == 401


async def test_token_in_the_query_is_neither_accepted_nor_echoed(
    tokens: TokensFile, api: ApiClient
):
    path = f"{JOBS}?token={tokens['boss']}"
    assert (await api.get(path)).status == 401
    response = await api.get(path, **tokens.bearer("boss"))
    assert response.status == 422
    assert tokens["boss"] not in response.text


async def test_executor_scope_is_enforced(tokens: TokensFile, api: ApiClient):
    token = tokens.bearer("e_names")
    assert (await api.post(f"{JOBS}/executors/e-1/heartbeat", JOIN_ON_H1, **token)).status == 200
    for method, path in (
        ("POST", "executors/f-1/heartbeat"),
        ("GET", "executors/f-1/assignments?incarnation=i1"),
        ("POST", "executors/f-1/acks"),
        ("DELETE", "executors/f-1?incarnation=i1"),
    ):
        response = await api.request(method, f"{JOBS}/{path}", headers=token)
        assert (response.status, response.reason) == (403, "forbidden"), path


async def test_host_scoped_token_cannot_take_a_name_from_another_host(
    tokens: TokensFile, api: ApiClient
):
    h1_token, h2_token = tokens.bearer("h1"), tokens.bearer("h2")
    path = f"{JOBS}/executors/e1"

    # The token of h2 can neither claim to be on h1, nor take over the name once h1 has it.
    false_host = await api.post(f"{path}/heartbeat", JOIN_ON_H1, **h2_token)
    assert false_host.reason == "forbidden", "the heartbeat claims host h1"
    assert (await api.post(f"{path}/heartbeat", JOIN_ON_H1, **h1_token)).status == 200
    join_on_h2 = JOIN_ON_H1 | {"incarnation": "i2", "host": "h2"}
    assert (await api.post(f"{path}/heartbeat", join_on_h2, **h2_token)).reason == "forbidden"

    # It cannot act for the existing incarnation either, while the token of h1 can.
    for method, rest, body in (
        ("GET", "/assignments?incarnation=i1", None),
        ("POST", "/acks", {"incarnation": "i1"}),
        ("DELETE", "?incarnation=i1", None),
    ):
        responses = [
            await api.request(method, f"{JOBS}/executors/{name}{rest}", body, headers=h2_token)
            for name in ("e1", "absent")
        ]
        # The error does not reveal whether the executor exists.
        assert {response.reason for response in responses} == {"forbidden"}
        assert responses[0].body["detail"] == responses[1].body["detail"]
        assert (await api.request(method, path + rest, body, headers=h1_token)).status < 300
    repeated = await api.request("DELETE", f"{path}?incarnation=i1", headers=h1_token)
    assert repeated.status == 204, "deregistering is idempotent"


async def test_host_scoped_token_cannot_take_another_hosts_reservation(
    tokens: TokensFile, node: Node, api: ApiClient
):
    h1_token, h2_token = tokens.bearer("h1"), tokens.bearer("h2")
    path = f"{JOBS}/executors/e1"
    leaving = JOIN_ON_H1 | {
        "sequence": 2,
        "joining": False,
        "status": "leaving",
        "back_within_s": 20,
    }
    # e1 joins on h1, gets the shard "a", and leaves for a restart.
    assert (await api.post(f"{path}/heartbeat", JOIN_ON_H1, **h1_token)).status == 200
    assert (await api.get(f"{JOBS}/shards/a/owner", **tokens.bearer("boss"))).status == 200
    assert (await api.post(f"{path}/heartbeat", leaving, **h1_token)).status == 200
    left = await api.request("DELETE", f"{path}?incarnation=i1", headers=h1_token)
    assert left.status == 204
    assert "e1" in node.store.state.namespaces["jobs"].reservations

    # Only the token of h1 may rejoin under that name and get the shard back.
    join_on_h2 = JOIN_ON_H1 | {"incarnation": "i2", "host": "h2"}
    assert (await api.post(f"{path}/heartbeat", join_on_h2, **h2_token)).reason == "forbidden"
    rejoin = JOIN_ON_H1 | {"incarnation": "i3"}
    assert (await api.post(f"{path}/heartbeat", rejoin, **h1_token)).status == 200
    assert list(node.store.state.namespaces["jobs"].owned("e1")) == ["a"]


@pytest.mark.parametrize("ending", ["removed", "expired"])
@pytest.mark.parametrize(
    ("scope", "told"),
    [
        ({"namespaces": ["mail-out"]}, {"boss", "mail"}),
        ({"namespaces": ["news", "sh*"]}, {"boss", "shop"}),
        ({"namespaces": ["news"]}, {"boss"}),
        ({}, {"boss", "mail", "shop"}),
    ],
)
async def test_an_ended_token_in_use_is_a_fault_only_for_those_who_share_a_namespace(
    tokens: TokensFile, node: Node, api: ApiClient, *, ending: str, scope: dict, told: set[str]
):
    for team in ("mail", "shop"):
        tokens.add(team, role="operator", namespaces=[f"{team}-*"])
    if ending == "expired":
        scope = scope | {"expires_at": datetime.now(UTC) - timedelta(minutes=1)}
    tokens.add("ended", role="worker", **scope)
    await until(lambda: "ended" in loaded_labels(node))
    if ending == "removed":
        tokens.revoke("ended")
        await until(lambda: "ended" not in loaded_labels(node))
    assert (await api.get("/v1/cluster", **tokens.bearer("ended"))).status == 401

    faults = {
        label: str((await api.get("/v1/cluster", **tokens.bearer(label))).body["config_faults"])
        for label in ("boss", "mail", "shop")
    }
    assert {label for label, text in faults.items() if text != "[]"} == told
    assert [label for label, text in faults.items() if "'ended'" in text] == ["boss"]
