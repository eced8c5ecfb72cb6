"""Authorization of every API route, for every role, on a real node with a tokens file.

For each role, the token `any-<role>` covers all namespaces and `mine-<role>` only the namespace
`mine`. The namespace `other` exists and `absent` does not. Most requests have no body, so an
authorized one may still fail: only 401 and 403 count as denials.

`ROUTES` is the node's route table, and a route's `audience` is the kind of client that it is
meant for. `tokens[label]` is the secret token with that label, and `tokens.bearer(label)` its
`Authorization` header.
"""

import asyncio
import json
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator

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
}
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
            return {"executor", "viewer", "operator"}
        case "executor", _:
            return {"executor", "operator"}
        case "router", _:
            return {"router", "viewer", "operator"}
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
    tokens = write_tokens_file(tmp_path_factory.mktemp("keys"))
    for role in Role:
        tokens.add(f"any-{role}", role=role.value)
        if role is not Role.METRICS:
            tokens.add(f"mine-{role}", role=role.value, namespaces=["mine"])
    return tokens


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tokens: TokensFile) -> AsyncIterator[Node]:
    async with running_nodes(
        *cluster_settings(extra_toml=tokens.settings_toml + NAMESPACE_SETTINGS)
    ) as (only,):
        await until(lambda: {"mine", "other"} <= only.store.state.namespaces.keys())
        yield only


def path_of(route: Route, namespace: str = "mine") -> str:
    """Fill in the route's path from `PATH_VARIABLES`, with a placeholder for other variables."""
    names = defaultdict(lambda: "x1", PATH_VARIABLES, namespace=namespace)
    return route.path.format_map(names)


class Client:
    """Sends requests with a chosen token."""

    def __init__(self, node: Node, session: aiohttp.ClientSession, tokens: TokensFile) -> None:
        self.base_url, self.session = node.settings.api_url, session
        self.valid_tokens = frozenset(tokens.secrets.values())

    async def request(
        self, method: str, path: str, token: str | None
    ) -> tuple[int, dict[str, str]]:
        """Return the status and the problem, without per-request fields."""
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
            return response.status, body


@pytest_asyncio.fixture(loop_scope="module")
async def client(node: Node, tokens: TokensFile) -> AsyncIterator[Client]:
    async with aiohttp.ClientSession() as session:
        yield Client(node, session, tokens)


def routes_deletes_last() -> Iterator[Route]:
    # DELETE routes come last, because they may remove what the other routes address.
    return iter(sorted(ROUTES, key=lambda route: route.method == "DELETE"))


async def test_unauthenticated_requests_get_the_same_error_everywhere(
    node: Node, tokens: TokensFile, client: Client
):
    access, responses = node.app[APP_CONTEXT].access, set()

    # A valid token with its last character changed.
    invalid_token = tokens["any-operator"][:-1] + (
        "A" if tokens["any-operator"][-1] != "A" else "B"
    )
    for route in routes_deletes_last():
        access._failures = FailureCounter()  # or repeated failures would turn 401 into 429
        for namespace in ("mine", "absent"):
            for token in (None, invalid_token):
                status, body = await client.request(route.method, path_of(route, namespace), token)
                if needs_no_token(route):
                    assert status not in {401, 403}, route.path
                else:
                    responses.add((status, json.dumps(body, sort_keys=True)))
    # All rejections are identical, and none names the namespace.
    assert len(responses) == 1
    status, body = responses.pop()
    assert status == 401
    assert "mine" not in body


async def test_each_role_can_use_exactly_its_routes(tokens: TokensFile, client: Client):
    for route in routes_deletes_last():
        for role in Role:
            status, body = await client.request(route.method, path_of(route), tokens[f"any-{role}"])
            if role in allowed_roles(route):
                assert status not in {401, 403}, (route.method, route.path, role, body)
            else:
                assert status == 403, (route.method, route.path, role)
                assert repr(route.permission.value) in body["detail"]


async def test_namespace_scope_is_enforced_without_revealing_what_exists(
    tokens: TokensFile, client: Client
):
    for route in routes_deletes_last():
        if needs_no_token(route):
            continue
        for role in set(Role) - {Role.METRICS}:
            token = tokens[f"mine-{role}"]
            if "namespace" not in route.variables:
                status, _ = await client.request(route.method, path_of(route), token)
                # A scoped token may use a cluster-wide route only if it filters its response.
                is_allowed = route.filters_namespaces and role in allowed_roles(route)
                assert (status == 403) is not is_allowed, (route.path, role)
                continue

            # Outside its scope, a token gets the same 403 whether or not the namespace exists.
            other, absent = await asyncio.gather(
                client.request(route.method, path_of(route, "other"), token),
                client.request(route.method, path_of(route, "absent"), token),
            )
            assert other == absent, (route.method, route.path, role)
            assert other[0] == 403
            assert repr(route.permission.value) in other[1]["detail"]

            # Inside its scope, only the role decides.
            status, body = await client.request(route.method, path_of(route), token)
            assert (status == 403) is (role not in allowed_roles(route)), (route.path, role, body)


async def test_namespace_lists_are_filtered_by_scope(tokens: TokensFile, client: Client):
    async def shown(label: str) -> set[str]:
        headers = tokens.bearer(label)
        async with client.session.get(
            f"{client.base_url}/v1/namespaces", headers=headers
        ) as response:
            return {view["namespace"] for view in (await response.json())["namespaces"]}

    assert await shown("mine-viewer") == {"mine"}
    assert {"mine", "other"} <= await shown("any-viewer")


async def test_lookup_creates_shards_for_routers_but_not_viewers(
    node: Node, tokens: TokensFile, client: Client
):
    operator = tokens.bearer("any-operator")
    ns_path = f"{client.base_url}/v1/namespaces/open"
    definition = {"kind": "open", "policy": {"initial_hold_s": 0}}
    async with client.session.put(ns_path, json=definition, headers=operator) as response:
        assert response.status == 201
    await close_claim_window([node], "open")
    heartbeat_body = {"incarnation": "a", "sequence": 1, "joining": True}
    async with client.session.post(
        f"{ns_path}/executors/e1/heartbeat", json=heartbeat_body, headers=operator
    ) as joined:
        assert joined.status == 200

    # A viewer's lookup creates no shard, and may not ask for that.
    path = "/v1/namespaces/open/shards/fresh/owner"
    assert (await client.request("GET", path, tokens["any-viewer"]))[0] == 404
    status, body = await client.request("GET", f"{path}?create=true", tokens["any-viewer"])
    assert (status, body["detail"]) == (403, "create=true needs the 'create' permission")

    # A batch lookup succeeds for both roles, but only the router's creates the shard.
    for role, found in (("viewer", []), ("router", ["batched"])):
        async with client.session.post(
            f"{ns_path}/owners", json={"keys": ["batched"]}, headers=tokens.bearer(f"any-{role}")
        ) as response:
            assert response.status == 200
            assert [*node.store.state.namespaces["open"].shards] == found
    assert "fresh" not in node.store.state.namespaces["open"].shards

    # Once a router's lookup has created the shard, the viewer finds it.
    assert (await client.request("GET", path, tokens["any-router"]))[0] == 200
    assert (await client.request("GET", path, tokens["any-viewer"]))[0] == 200
