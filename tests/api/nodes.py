"""Helpers for API tests: real nodes in the test's event loop, and an HTTP client of them.

The client checks every response against the OpenAPI document, and can act as an executor or an
operator. Its `ns` arguments are the URL paths that `ApiClient.namespace` returns.
"""

import asyncio
import contextlib
import gzip
import json
import time
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import aiohttp
import msgspec
from openapi_schema_validator import OAS31Validator
from referencing import Registry, Resource
from referencing.jsonschema import DRAFT202012
from yarl import URL

from coordinator.api import APP_CONTEXT
from coordinator.api.dispatch.route import Route
from coordinator.api.http.problems import PROBLEM_TYPE
from coordinator.api.openapi import document, error_reasons
from coordinator.api.routes import ROUTES
from coordinator.config.settings import Settings, parse_settings
from coordinator.node import Node
from tests.clock import StallFreeClock
from tests.ports import free_ports
from tests.waiting import until
from tests.windows import close_window

DOCUMENT: dict[str, Any] = json.loads(document(ROUTES))
REGISTRY: Registry[Any] = Registry().with_resource(
    "urn:api", Resource(DOCUMENT, specification=DRAFT202012)
)
_VALIDATORS: dict[str, OAS31Validator] = {}
TEST_POLICY = {"initial_hold_s": 0, "lease_ttl_s": 20}
"""Assigns shards without waiting for more executors to join, with a lease that outlasts a test."""
NAMESPACES_KEPT = 50
"""A client deletes its oldest namespace beyond this, so that the metrics list all of them."""


def settings_of(count: int = 1, extra: str = "", api_port: int | None = None) -> list[Settings]:
    """Return the settings of a cluster of `count` nodes on free loopback ports.

    `extra` is TOML that follows the keys of `[api]`. `api_port` fixes the first node's API port.
    """
    ports = free_ports(2 * count)
    if api_port is not None:
        ports[count] = api_port
    peers = ", ".join(f'n{i + 1} = "127.0.0.1:{ports[i]}"' for i in range(count))
    return [
        parse_settings(
            f"""
            [node]
            name = "n{i + 1}"
            peers = {{ {peers} }}
            [api]
            bind = "127.0.0.1:{ports[count + i]}"
            {extra}
            """,
            {},
        )
        for i in range(count)
    ]


@dataclass(slots=True)
class ApiResponse:
    """A response that was validated against the OpenAPI document."""

    status: int
    headers: Mapping[str, str]
    raw: bytes

    @property
    def body(self) -> Any:
        is_gzip = self.headers.get("Content-Encoding") == "gzip"
        uncompressed = gzip.decompress(self.raw) if is_gzip else self.raw
        if self.headers.get("Content-Type") == "application/msgpack":
            return msgspec.msgpack.decode(uncompressed)
        return json.loads(uncompressed)

    @property
    def reason(self) -> str | None:
        """The error reason of a problem document, or None for any other response."""
        is_problem = self.headers.get("Content-Type") == PROBLEM_TYPE
        return json.loads(self.raw)["reason"] if is_problem else None


@dataclass(slots=True)
class ApiClient:
    """A client of one node that validates every response against the OpenAPI document."""

    base: str
    session: aiohttp.ClientSession
    _namespace_count: int = field(default=0)
    _namespace_paths: list[str] = field(default_factory=list)

    async def request(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        data: bytes | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> ApiResponse:
        sent = dict(headers or {})
        if body is not None:
            data = json.dumps(body).encode()
        if data is not None:
            sent.setdefault("Content-Type", "application/json")
        async with self.session.request(
            method, URL(self.base + path, encoded=True), data=data, headers=sent
        ) as response:
            reply = ApiResponse(response.status, response.headers, await response.read())
        # The nodes share this loop, so a slow schema check could cause an election.
        await asyncio.to_thread(check_response, method, path, reply)
        return reply

    async def get(self, path: str, **headers: str) -> ApiResponse:
        return await self.request("GET", path, headers=headers)

    async def post(self, path: str, body: Any = None, **headers: str) -> ApiResponse:
        return await self.request("POST", path, {} if body is None else body, headers=headers)

    async def namespace(
        self,
        kind: str = "open",
        shards: int | None = None,
        *,
        is_recovering: bool = False,
        **policy: Any,
    ) -> str:
        """Create a namespace and return its path. Closes its claim window by default."""
        self._namespace_count += 1
        name = f"t{time.monotonic_ns()}-{self._namespace_count}"
        body: dict[str, Any] = {"kind": kind, "policy": {**TEST_POLICY, **policy}}
        if shards is not None:
            body["shard_count"] = shards
        response = await self.request("PUT", f"/v1/namespaces/{name}", body)
        assert response.status == 201, response.raw
        if not is_recovering:
            await close_window(_RUNNING, name)
        await self._delete_oldest()
        self._namespace_paths.append(f"/v1/namespaces/{name}")
        return self._namespace_paths[-1]

    async def _delete_oldest(self) -> None:
        """Delete the oldest namespace, so that the shared node does not fill up."""
        if len(self._namespace_paths) >= NAMESPACES_KEPT:
            path = self._namespace_paths.pop(0)
            name = path.rpartition("/")[2]
            response = await self.request("DELETE", f"{path}?confirm={name}&force=true")
            assert response.status in {204, 404}, response.raw

    async def heartbeat(
        self, ns: str, executor: str, sequence: int = 1, **fields: Any
    ) -> ApiResponse:
        """Send a heartbeat as the incarnation `<executor>-a`. Sequence 1 joins by default."""
        body = {
            "incarnation": f"{executor}-a",
            "sequence": sequence,
            "joining": sequence == 1,
            "host": "h1",
            "address": f"{executor}:1",
            **fields,
        }
        return await self.post(f"{ns}/executors/{executor}/heartbeat", body)

    async def join(self, ns: str, *executors: str, **fields: Any) -> None:
        for executor in executors:
            response = await self.heartbeat(ns, executor, **fields)
            assert response.status == 200, response.raw

    async def owner(self, ns: str, key: str) -> dict[str, Any]:
        """Look up a shard's owner. In an open namespace, this creates the shard if needed."""
        response = await self.get(f"{ns}/shards/{key}/owner")
        assert response.status == 200, response.raw
        owner: dict[str, Any] = response.body
        return owner

    async def release(self, ns: str, executor: str) -> int:
        """Acknowledge the executor's pending releases and return their number."""
        response = await self.get(f"{ns}/executors/{executor}/assignments?incarnation={executor}-a")
        released = [
            {"key": line["key"], "epoch": line["epoch"]}
            for line in response.body["assignments"]
            if line["state"] == "release"
        ]
        acked = await self.post(
            f"{ns}/executors/{executor}/acks",
            {"incarnation": f"{executor}-a", "released": released},
        )
        assert acked.status == 200, acked.raw
        return len(released)


_RUNNING: list[Node] = []
"""The nodes started by `running`, among which `ApiClient.namespace` finds the leader."""


def route_of(method: str, path: str) -> Route | None:
    """The route that a request goes to."""
    parts = path.partition("?")[0].split("/")
    for route in ROUTES:
        if method in route.methods and route.matches(parts):
            return route
    return None


def check_response(method: str, path: str, response: ApiResponse) -> None:
    """Assert that the OpenAPI document describes this response."""
    assert response.headers["X-Request-Id"], (method, path)
    route = route_of(method, path)
    if route is None:
        assert response.reason in {"route_not_found", "method_not_allowed"}
        return
    if response.reason is not None:
        assert response.reason in error_reasons(route), (method, path, response.raw)
        validate("#/components/schemas/Problem", response.body)
        assert response.body["status"] == response.status
        assert response.body["instance"] == response.headers["X-Request-Id"]
        return
    responses = DOCUMENT["paths"][route.path][route.method.lower()]["responses"]
    assert str(response.status) in responses, (method, path, response.status, response.raw)
    content = responses[str(response.status)].get("content")
    if content is None or method == "HEAD":
        assert response.raw == b""
        return
    media = response.headers["Content-Type"].partition(";")[0]
    if route.response is not None:
        assert media in content, (method, path, media)
        pointer = f"#/paths/{route.path.replace('~', '~0').replace('/', '~1')}"
        pointer += f"/{route.method.lower()}/responses/{response.status}"
        pointer += f"/content/{media.replace('/', '~1')}/schema"
        validate(pointer, response.body)


def validate(pointer: str, instance: Any) -> None:
    """Assert that a value matches the schema at this pointer into the OpenAPI document."""
    validator = _VALIDATORS.get(pointer)
    if validator is None:
        quoted = pointer.replace("{", "%7B").replace("}", "%7D")
        validator = _VALIDATORS[pointer] = OAS31Validator(
            {"$ref": f"urn:api{quoted}"}, registry=REGISTRY
        )
    errors = [f"{error.json_path}: {error.message}" for error in validator.iter_errors(instance)]
    assert errors == [], (pointer, instance)


@contextlib.asynccontextmanager
async def running(*settings: Settings) -> AsyncIterator[list[Node]]:
    """Start one node for each of the settings, and stop them all on exit."""
    clock = StallFreeClock() if len(settings) > 1 else None
    nodes = [Node(node_settings, clock=clock) for node_settings in settings]
    try:
        for node in nodes:
            await node.start()
            _RUNNING.append(node)
        yield nodes
    finally:
        for node in nodes:
            if node in _RUNNING:
                _RUNNING.remove(node)
            await node.stop()


@contextlib.asynccontextmanager
async def api_client(node: Node) -> AsyncIterator[ApiClient]:
    async with aiohttp.ClientSession(
        auto_decompress=False, skip_auto_headers=("Accept-Encoding",)
    ) as session:
        yield ApiClient(node.settings.api_url, session)


async def wait_for_polls(caller: ApiClient, count: int) -> None:
    """Wait until exactly `count` requests are waiting in the caller's node."""
    (node,) = (item for item in _RUNNING if item.settings.api_url == caller.base)
    await until(lambda: node.app[APP_CONTEXT].polls.count == count)


async def ready(caller: ApiClient) -> None:
    """Wait until the node is ready and can reach a leader."""

    async def is_ready() -> bool:
        return (await caller.get("/readyz")).status == 200

    await until(is_ready)
    await until(lambda: _can_read_linearizably(caller))


async def _can_read_linearizably(caller: ApiClient) -> bool:
    response = await caller.get("/v1/namespaces?consistency=linearizable")
    return response.status == 200
