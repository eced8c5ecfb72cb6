"""The private node, which runs in the check's process and keeps its state in memory."""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final

import aiohttp
import orjson

from coordinator.api.app import APP_CONTEXT
from coordinator.command.dev import LIMITS, OnDemandNamespaces
from coordinator.config.settings import ApiSettings, NodeSettings, Settings
from coordinator.conformance.results import NotCheckedError
from coordinator.demo.ports import free_ports
from coordinator.node import Node

Json = dict[str, Any]

_START_S: Final = 60.0
_REQUEST_S: Final = 30.0
FIRST_REVISION: Final = 100
"""Compared as text, 99 is then higher than the revisions that executors see."""


class Namespace:
    """A namespace of the private node, for requests that do not pass the proxy."""

    def __init__(self, http: aiohttp.ClientSession, node_url: str, name: str) -> None:
        self.http, self.node_url, self.name = http, node_url, name
        self._changes = itertools.count(1)

    async def request(self, method: str, path: str = "", body: Json | None = None) -> Json:
        """Return the body of a successful response."""
        url = f"{self.node_url}/v1/namespaces/{self.name}{path}"
        try:
            async with asyncio.timeout(_REQUEST_S), self.http.request(method, url, json=body) as r:
                is_success, data = r.ok, await r.read()
        except (aiohttp.ClientError, TimeoutError) as error:
            raise NotCheckedError(f"The private node did not respond: {error!r}") from error
        result: Json = orjson.loads(data) if data else {}
        if not is_success:
            raise NotCheckedError(f"The private node refused {method} {path}: {result['detail']}")
        return result

    async def create(self, shard_count: int, policy: Mapping[str, object]) -> None:
        """Create it with shards that are assigned at once, and move only on request."""
        policy = {"initial_hold_s": 0, "balancer": {"mode": "off"}, **policy}
        await self.request(
            "PUT", "", {"kind": "fixed", "shard_count": shard_count, "policy": policy}
        )

    async def change_policy(self, **fields: object) -> None:
        """Change some fields of the policy."""
        await self.request("PATCH", "", {"policy": fields})

    async def new_cursor(self) -> str:
        """Return a cursor that is higher than any so far, and that heartbeats will confirm."""
        await self.change_policy(return_window_s=next(self._changes))
        return str((await self.request("GET", "/routing"))["cursor"])


class PrivateNode:
    """Hands out new namespaces."""

    def __init__(self, http: aiohttp.ClientSession, url: str) -> None:
        self._http, self._url = http, url
        self._numbers = itertools.count(1)

    def new_namespace(self) -> Namespace:
        """Return a namespace whose name has not been used. The caller creates it."""
        return Namespace(self._http, self._url, f"conformance-{next(self._numbers)}")


@contextlib.asynccontextmanager
async def private_node() -> AsyncIterator[PrivateNode]:
    """Run a node on loopback. It reads no settings from files or the environment."""
    api, raft = (f"127.0.0.1:{port}" for port in free_ports(2))
    settings = Settings(
        node=NodeSettings(name="conformance", peers={"conformance": raft}),
        api=ApiSettings(bind=api),
        limits=LIMITS,
    )
    node = Node(settings)
    await node.start()
    try:
        node.leader.restart.trust()
        OnDemandNamespaces(node.app[APP_CONTEXT])  # only to close each claim window at once
        async with asyncio.timeout(_START_S):
            while not (node.leader.is_leading and node.store.state.cluster_id):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        connector, unlimited = aiohttp.TCPConnector(limit=0), aiohttp.ClientTimeout()
        async with aiohttp.ClientSession(connector=connector, timeout=unlimited) as http:
            private = PrivateNode(http, settings.api_url)
            spare = private.new_namespace()
            await spare.create(1, {})
            while node.store.state.next_revision <= FIRST_REVISION:
                await spare.new_cursor()
            yield private
    finally:
        await node.stop()
