"""The HTTP client with which API tests act as an executor or an operator.

Its node is a real one that runs in the test's event loop. The client checks every response against
the OpenAPI document. `ns_path` is the URL path of a namespace, `/v1/namespaces/<name>`.
"""

import asyncio
import contextlib
import itertools
import json
import time
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import aiohttp
from yarl import URL

from coordinator.api.app import APP_CONTEXT
from coordinator.node import Node
from tests.api.nodes import RUNNING_NODES, cluster_settings, running_nodes
from tests.api.responses import ApiResponse, check_response
from tests.claim_window import close_claim_window
from tests.waiting import until

TEST_POLICY = {"initial_hold_s": 0, "lease_ttl_s": 20}
"""Assigns shards without waiting for more executors to join, with a lease that outlasts a test."""
NAMESPACES_KEPT = 10
"""A client deletes its oldest namespace beyond this, because /metrics lists only 100 namespaces."""
_NAMESPACE_NUMBERS = itertools.count()


def namespace_name(ns_path: str) -> str:
    return ns_path.removeprefix("/v1/namespaces/")


@dataclass(slots=True)
class ApiClient:
    """A client of one node that validates every response against the OpenAPI document."""

    base_url: str
    session: aiohttp.ClientSession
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
        all_headers = dict(headers or {})
        if body is not None:
            data = json.dumps(body).encode()
        if data is not None:
            all_headers.setdefault("Content-Type", "application/json")
        async with self.session.request(
            method, URL(self.base_url + path, encoded=True), data=data, headers=all_headers
        ) as response:
            result = ApiResponse(response.status, response.headers, await response.read())
        # The nodes share this loop, so a slow schema check could cause an election.
        await asyncio.to_thread(check_response, method, path, result)
        return result

    async def get(self, path: str, **headers: str) -> ApiResponse:
        return await self.request("GET", path, headers=headers)

    async def post(self, path: str, body: Any = None, **headers: str) -> ApiResponse:
        return await self.request("POST", path, {} if body is None else body, headers=headers)

    async def get_until(self, path: str, condition: Callable[[Any], object]) -> Any:
        """Repeat a GET until its body meets the condition, and return that body."""
        body = None

        async def is_met() -> object:
            nonlocal body
            response = await self.get(path)
            assert response.status == 200, response.raw
            body = response.body
            return condition(body)

        await until(is_met)
        return body

    async def create_namespace(
        self,
        kind: str = "open",
        *,
        shard_count: int | None = None,
        is_recovering: bool = False,
        **policy: Any,
    ) -> str:
        """Create a namespace and return its path. Close its claim window unless `is_recovering`."""
        name = f"t{time.monotonic_ns()}-{next(_NAMESPACE_NUMBERS)}"
        body: dict[str, Any] = {"kind": kind, "policy": {**TEST_POLICY, **policy}}
        if shard_count is not None:
            body["shard_count"] = shard_count
        response = await self.request("PUT", f"/v1/namespaces/{name}", body)
        assert response.status == 201, response.raw
        if not is_recovering:
            await close_claim_window(RUNNING_NODES, name)
        await self._delete_oldest()
        self._namespace_paths.append(f"/v1/namespaces/{name}")
        return self._namespace_paths[-1]

    async def _delete_oldest(self) -> None:
        """Delete the oldest namespace, so that the shared node does not fill up."""
        if len(self._namespace_paths) >= NAMESPACES_KEPT:
            path = self._namespace_paths.pop(0)
            name = namespace_name(path)
            response = await self.request("DELETE", f"{path}?confirm={name}&force=true")
            assert response.status in {204, 404}, response.raw

    async def heartbeat(
        self, ns_path: str, executor: str, sequence: int = 1, **fields: Any
    ) -> ApiResponse:
        """Send a heartbeat, by default as the incarnation `<executor>-a`. Sequence 1 joins."""
        body = {
            "incarnation": f"{executor}-a",
            "sequence": sequence,
            "joining": sequence == 1,
            "host": "h1",
            "address": f"{executor}:1",
            **fields,
        }
        return await self.post(f"{ns_path}/executors/{executor}/heartbeat", body)

    async def join(self, ns_path: str, *executors: str, **fields: Any) -> None:
        """Send the first heartbeat of each executor."""
        for executor in executors:
            response = await self.heartbeat(ns_path, executor, **fields)
            assert response.status == 200, response.raw

    async def look_up_owner(self, ns_path: str, key: str) -> dict[str, Any]:
        """Look up a shard's owner. In an open namespace, this creates the shard if needed."""
        path = f"{ns_path}/shards/{key}/owner"
        response = await self.get(path)
        if response.status == 503:  # on a busy machine, the placement can outlast the lookup's wait
            response = await self.get(path)
        assert response.status == 200, response.raw
        owner: dict[str, Any] = response.body
        return owner

    async def acknowledge_releases(self, ns_path: str, executor: str) -> int:
        """Acknowledge the executor's pending releases and return their number."""
        response = await self.get(
            f"{ns_path}/executors/{executor}/assignments?incarnation={executor}-a"
        )
        released = [
            {"key": assignment["key"], "epoch": assignment["epoch"]}
            for assignment in response.body["assignments"]
            if assignment["state"] == "release"
        ]
        acked = await self.post(
            f"{ns_path}/executors/{executor}/acks",
            {"incarnation": f"{executor}-a", "released": released},
        )
        assert acked.status == 200, acked.raw
        return len(released)


@contextlib.asynccontextmanager
async def api_client(node: Node) -> AsyncIterator[ApiClient]:
    """Yield a client that leaves compression to the test: it neither requests nor decodes it."""
    async with aiohttp.ClientSession(
        auto_decompress=False, skip_auto_headers=("Accept-Encoding",)
    ) as session:
        yield ApiClient(node.settings.api_url, session)


@contextlib.asynccontextmanager
async def ready_node_and_client(extra_toml: str = "") -> AsyncIterator[tuple[Node, ApiClient]]:
    """Run a single-node cluster with additional settings, and yield once it is ready."""
    settings = cluster_settings(extra_toml=extra_toml)
    async with running_nodes(*settings) as (node,), api_client(node) as client:
        await wait_until_ready(client)
        yield node, client


async def wait_for_polls(client: ApiClient, count: int) -> None:
    """Wait until exactly `count` requests are waiting in the client's node."""
    (node,) = (item for item in RUNNING_NODES if item.settings.api_url == client.base_url)
    await until(lambda: node.app[APP_CONTEXT].polls.count == count)


async def wait_until_ready(client: ApiClient) -> None:
    """Wait until the node is ready and can reach a leader."""

    async def is_ok(path: str) -> bool:
        return (await client.get(path)).status == 200

    await until(lambda: is_ok("/readyz"))
    await until(lambda: is_ok("/v1/namespaces?consistency=linearizable"))
