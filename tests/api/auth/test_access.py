"""Authorization of every API route, for every role, on a real node with a tokens file.

For each role, the token `any-<role>` covers all namespaces and `mine-<role>` only the namespace
`mine`. The namespace `other` exists and `absent` does not. Most requests have no body, so an
authorized one may still fail: only 401 and 403 count as denials.

`ROUTES` is the node's route table, and a route's `audience` is the kind of client that it is
meant for. `tokens[label]` is the secret token with that label.
"""

import json
from collections import defaultdict
from collections.abc import AsyncIterator
from typing import NamedTuple

import aiohttp
import pytest
import pytest_asyncio
from yarl import URL

from coordinator.api.app import APP_CONTEXT
from coordinator.api.auth.permissions import Role
from coordinator.api.auth.rate_limit import FailureCounter
from coordinator.api.dispatch.route import Route
from coordinator.api.routes import ROUTES
from coordinator.node import Node
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.tokens_file import TokensFile, write_tokens_file
from tests.claim_window import close_claim_window
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="module")

PATH_VARIABLES = {
    "namespace": "mine",
    "executor": "e1",
    "host": "h1",
    "zone": "z",
    "key": "0",
    "decision": "1",
    "job": "sync",
    "run": "1",
}
ROUTES_WITH_DELETES_LAST = sorted(ROUTES, key=lambda route: route.method == "DELETE")
"""A DELETE may remove what the other routes address."""
NAMESPACE_SETTINGS = """
[namespaces.mine]
kind = "fixed"
shard_count = 2
[namespaces.other]
kind = "fixed"
shard_count = 2
"""


def allowed_roles(route: Route) -> set[str]:
    """Return the roles allowed on a route, specified independently of the route table."""
    match route.audience, route.method:
        case "executor", "GET":
            return {"executor", "worker", "viewer", "operator"}
        case "executor", _:
            return {"executor", "worker", "operator"}
        case "router", _ if route.path.endswith(("/call-keys", "/unreachable")):
            return {"router", "worker", "operator"}
        case "router", _:
            return {"router", "worker", "viewer", "operator"}
        case "operator", "GET":
            return {"viewer", "operator"}
        case "operator", _ if route.path.endswith(("/balance/what-if", "/import/preview")):
            return {"viewer", "operator"}
        case "operator", _:
            return {"operator"}
        case "service", "GET" if route.path == "/metrics":
            return {"metrics", "viewer", "operator"}
        case "service" | "dashboard", "GET":
            return set(Role)
    raise AssertionError((route.method, route.path))


def needs_no_token(route: Route) -> bool:
    return route.audience in {"service", "dashboard"} and route.path != "/metrics"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def tokens(tmp_path_factory: pytest.TempPathFactory) -> TokensFile:
    """For each role, a token for all namespaces and one for the namespace `mine`."""
    tokens = write_tokens_file(tmp_path_factory.mktemp("tokens"))
    for role in Role:
        tokens.add(f"any-{role}", role=role.value)
        # A token for metrics cannot be limited to namespaces.
        if role is not Role.METRICS:
            tokens.add(f"mine-{role}", role=role.value, namespaces=["mine"])
    return tokens


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tokens: TokensFile) -> AsyncIterator[Node]:
    async with running_nodes(
        *cluster_settings(extra_toml=tokens.settings_toml + NAMESPACE_SETTINGS)
    ) as (secured_node,):
        await until(lambda: {"mine", "other"} <= secured_node.store.state.namespaces.keys())
        yield secured_node


def sample_path(route: Route, namespace: str = "mine") -> str:
    """Fill in the route's path from `PATH_VARIABLES`, with a placeholder for other variables."""
    names = defaultdict(lambda: "x1", PATH_VARIABLES, namespace=namespace)
    return route.path.format_map(names)


class Outcome(NamedTuple):
    status: int
    problem: dict[str, str]
    """The error document without its request ID, or empty if the request succeeded."""


class TokenClient:
    """Sends requests with a chosen token."""

    def __init__(self, node: Node, session: aiohttp.ClientSession, tokens: TokensFile) -> None:
        self.base_url, self.session = node.settings.api_url, session
        self.valid_tokens = frozenset(tokens.secrets.values())

    async def request(self, method: str, path: str, token: str | None) -> Outcome:
        headers = {} if token is None else {"Authorization": f"Bearer {token}"}
        async with self.session.request(
            method, URL(self.base_url + path, encoded=True), headers=headers
        ) as response:
            raw = await response.read()
            body = json.loads(raw) if response.content_type == "application/problem+json" else {}
            body.pop("instance", None)
            if response.status == 401:
                assert response.headers["WWW-Authenticate"].startswith("Bearer")
            # An unauthenticated client must learn nothing about the cluster.
            if token not in self.valid_tokens:
                assert not {"X-Cluster-Id", "X-Leader"} & set(response.headers), path
                assert "leader" not in body
            return Outcome(response.status, body)


@pytest_asyncio.fixture(loop_scope="module")
async def client(node: Node, tokens: TokensFile) -> AsyncIterator[TokenClient]:
    async with aiohttp.ClientSession() as session:
        yield TokenClient(node, session, tokens)


async def test_unauthenticated_requests_get_the_same_error_everywhere(
    node: Node, tokens: TokensFile, client: TokenClient
):
    access, responses = node.app[APP_CONTEXT].access, set()

    # A valid token with its last character changed.
    valid_token = tokens["any-operator"]
    invalid_token = valid_token[:-1] + ("B" if valid_token.endswith("A") else "A")
    for route in ROUTES_WITH_DELETES_LAST:
        access._failures = FailureCounter()  # or repeated failures would turn 401 into 429
        for namespace in ("mine", "absent"):
            for token in (None, invalid_token):
                status, body = await client.request(
                    route.method, sample_path(route, namespace), token
                )
                if needs_no_token(route):
                    assert status not in {401, 403}, route.path
                else:
                    responses.add((status, json.dumps(body, sort_keys=True)))
    # All rejections are identical, and none names the namespace.
    assert len(responses) == 1
    status, body = responses.pop()
    assert status == 401
    assert "mine" not in body


async def test_each_role_can_use_exactly_its_routes(tokens: TokensFile, client: TokenClient):
    for route in ROUTES_WITH_DELETES_LAST:
        for role in Role:
            status, body = await client.request(
                route.method, sample_path(route), tokens[f"any-{role}"]
            )
            if role in allowed_roles(route):
                assert status not in {401, 403}, (route.method, route.path, role, body)
            else:
                assert status == 403, (route.method, route.path, role)
                assert repr(route.permission.value) in body["detail"]


# A token's scope is the namespaces that it is limited to.
ROLES_WITH_A_SCOPE = [role for role in Role if role is not Role.METRICS]


async def test_a_scoped_token_may_use_a_cluster_wide_route_only_if_that_filters_its_response(
    tokens: TokensFile, client: TokenClient
):
    for route in ROUTES_WITH_DELETES_LAST:
        if needs_no_token(route) or "namespace" in route.variables:
            continue
        for role in ROLES_WITH_A_SCOPE:
            outcome = await client.request(route.method, sample_path(route), tokens[f"mine-{role}"])
            is_allowed = route.filters_namespaces and role in allowed_roles(route)
            assert (outcome.status != 403) == is_allowed, (route.path, role)


async def test_namespace_scope_is_enforced_without_revealing_what_exists(
    tokens: TokensFile, client: TokenClient
):
    for route in ROUTES_WITH_DELETES_LAST:
        if "namespace" not in route.variables:
            continue
        for role in ROLES_WITH_A_SCOPE:
            token = tokens[f"mine-{role}"]
            # Outside its scope, a token gets the same 403 whether or not the namespace exists.
            other = await client.request(route.method, sample_path(route, "other"), token)
            absent = await client.request(route.method, sample_path(route, "absent"), token)
            assert other == absent, (route.method, route.path, role)
            assert other.status == 403
            assert repr(route.permission.value) in other.problem["detail"]

            # Inside its scope, only the role decides.
            mine = await client.request(route.method, sample_path(route, "mine"), token)
            assert (mine.status != 403) == (role in allowed_roles(route)), (route.path, role, mine)


async def test_namespace_lists_are_filtered_by_scope(tokens: TokensFile, client: TokenClient):
    async def list_namespaces(label: str) -> set[str]:
        headers = tokens.bearer(label)
        async with client.session.get(
            f"{client.base_url}/v1/namespaces", headers=headers
        ) as response:
            return {view["namespace"] for view in (await response.json())["namespaces"]}

    assert await list_namespaces("mine-viewer") == {"mine"}
    assert {"mine", "other"} <= await list_namespaces("any-viewer")


async def test_lookup_creates_shards_for_routers_but_not_viewers(
    node: Node, tokens: TokensFile, client: TokenClient
):
    operator = tokens.bearer("any-operator")
    ns_url = f"{client.base_url}/v1/namespaces/open"
    definition = {"kind": "open", "policy": {"initial_hold_s": 0}}
    async with client.session.put(ns_url, json=definition, headers=operator) as response:
        assert response.status == 201
    await close_claim_window([node], "open")
    heartbeat_body = {"incarnation": "a", "sequence": 1, "joining": True}
    async with client.session.post(
        f"{ns_url}/executors/e1/heartbeat", json=heartbeat_body, headers=operator
    ) as joined:
        assert joined.status == 200

    # A viewer's lookup creates no shard, and may not request that with `create=true`.
    path = "/v1/namespaces/open/shards/fresh/owner"
    assert (await client.request("GET", path, tokens["any-viewer"])).status == 404
    status, body = await client.request("GET", f"{path}?create=true", tokens["any-viewer"])
    assert (status, body["detail"]) == (403, "create=true needs the 'create' permission")

    # A batch lookup succeeds for both roles, but only the router's creates the shard.
    for role, keys_afterwards in (("viewer", []), ("router", ["batched"])):
        async with client.session.post(
            f"{ns_url}/owners", json={"keys": ["batched"]}, headers=tokens.bearer(f"any-{role}")
        ) as response:
            assert response.status == 200
            assert list(node.store.state.namespaces["open"].shards) == keys_afterwards
    assert "fresh" not in node.store.state.namespaces["open"].shards

    # Once a router's lookup has created the shard, the viewer finds it.
    assert (await client.request("GET", path, tokens["any-router"])).status == 200
    assert (await client.request("GET", path, tokens["any-viewer"])).status == 200
