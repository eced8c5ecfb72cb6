"""Three-node clusters of real processes, with executors, for the dashboard's browser tests.

`cluster` starts the nodes. `executors` adds a few real executors to it, and `large_fleet` simulates
many by sending their heartbeats directly.
"""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Any

import aiohttp
import msgspec

from shard_coordinator import Executor, Operator, Shard
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.waiting import until

NAMESPACE = "flights"
POLICY: dict[str, Any] = {
    "lease_ttl_s": 30.0,
    "heartbeat_interval_s": 0.5,
    "initial_hold_s": 0.2,
    "join_ramp_ratio": 1.0,
    "balancer": {"mode": "off", "interval_s": 1.0, "smoothing_horizon_s": 20.0, "high_mark": 0.75},
}
TIMEOUT_S = 60.0
"""Generous, because the browser and the nodes share the CPU."""


class Fleet:
    """A running cluster and its operator client."""

    def __init__(self, nodes: Nodes, operator: Operator) -> None:
        self.nodes = nodes
        self.operator = operator

    async def get(self, path: str, node: str | None = None) -> Any:
        """Return the JSON at `path`, retrying while the node responds with 503."""
        url = self.nodes.api_urls[node or self.nodes.running[0]]

        async def response_unless_503() -> Any:
            response = await self.nodes.request("GET", url + path, timeout_s=20.0)
            return response[0] != HTTPStatus.SERVICE_UNAVAILABLE and response  # during an election

        status, body = await until(response_unless_503, TIMEOUT_S)
        assert status == 200, body
        return msgspec.json.decode(body)

    async def create(self, name: str, policy: Mapping[str, Any], **options: Any) -> None:
        """Create a namespace and wait for its claim window to close.

        The window's length depends on the lease, so the policy's own lease is set only afterwards.
        """
        short = {"lease_ttl_s": 2.0, "heartbeat_interval_s": 0.5}
        await self.operator.create_namespace(name, policy={**policy, **short}, **options)

        async def is_claim_window_closed() -> bool:
            return not (await self.get(f"/v1/namespaces/{name}"))["recovering"]

        await until(is_claim_window_closed, TIMEOUT_S)
        await self.operator.change_policy(name, {key: policy[key] for key in short})

    async def follower(self) -> str:
        cluster = await until(self._status_with_leader, TIMEOUT_S)
        return next(name for name in self.nodes.running if name != cluster.leader)

    async def _status_with_leader(self) -> Any:
        status = await self.nodes.cluster_view(self.nodes.running[0])
        return status if status is not None and status.leader in self.nodes.running else None

    async def executor(self, name: str, host: str, **options: Any) -> None:
        """Run an executor until it is cancelled. `options` go to the kit."""

        async def start(shard: Shard) -> None:
            shard.set_load(0.01 * random.Random(shard.key).lognormvariate(0.0, 1.0))

        async with Executor(
            self.nodes.urls,
            namespace=NAMESPACE,
            name=name,
            host=host,
            address=f"{host}.example:7933",
            version="2026.11.1",
            join_timeout_s=TIMEOUT_S,
            on_start=start,
            on_stop=lambda _: None,
            **options,
        ):
            await asyncio.Event().wait()


@contextlib.asynccontextmanager
async def cluster(folder: Path) -> AsyncIterator[Fleet]:
    """Start an empty three-node cluster."""
    async with Processes(folder) as processes:
        nodes = Nodes(folder, processes)
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(nodes.close_connections)
            await nodes.start_all()
            yield Fleet(nodes, await stack.enter_async_context(Operator(nodes.urls)))


@contextlib.asynccontextmanager
async def executors(
    fleet: Fleet, count: int = 6, shards: int = 90, **policy: Any
) -> AsyncIterator[None]:
    """Run kit executors, and wait until their shards have loads."""
    await fleet.create(NAMESPACE, POLICY | policy, kind="open")
    names = {f"executor-{number}": f"host-{(number + 1) // 2}" for number in range(1, count + 1)}
    running = [asyncio.create_task(fleet.executor(*item)) for item in names.items()]
    try:
        await until(lambda: _have_joined(fleet, names), TIMEOUT_S)
        await fleet.operator.declare_shards(
            NAMESPACE, [f"route-{number:03}" for number in range(shards)]
        )
        await until(lambda: is_measured(fleet, NAMESPACE), TIMEOUT_S)
        yield
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)


async def _have_joined(fleet: Fleet, names: Mapping[str, str]) -> bool:
    body = await fleet.get(f"/v1/namespaces/{NAMESPACE}/executors")
    return {item["executor"] for item in body["executors"]} == set(names)


async def is_measured(fleet: Fleet, namespace: str) -> bool:
    """Whether every shard has an owner and a reported load."""
    body = await fleet.get(f"/v1/namespaces/{namespace}/balance/placement")
    return body["vacant"] == body["unmeasured"] == 0 and body["hottest"] > 0.0


# The namespace and the settings of `large_fleet`.
LARGE = "large"
LEASE_S = 120.0
HEARTBEAT_S = 15.0
CONCURRENCY = 16


@contextlib.asynccontextmanager
async def large_fleet(fleet: Fleet, count: int, shards: int) -> AsyncIterator[None]:
    """Simulate executors with raw heartbeats, which cost less than the kit."""
    lease = {"lease_ttl_s": LEASE_S, "heartbeat_interval_s": HEARTBEAT_S}
    await fleet.create(LARGE, POLICY | lease, kind="fixed", shard_count=shards)
    leader = await until(lambda: _leader_api(fleet), TIMEOUT_S)
    base = f"{leader}/v1/namespaces/{LARGE}/executors"
    names = [f"e{number:04}" for number in range(count)]
    async with aiohttp.ClientSession() as session:
        raw = RawExecutors(session, base)
        await raw.heartbeat_all(names, joining=True)
        beating = asyncio.create_task(raw.keep_alive(names))
        try:
            await until(lambda: _is_placed(fleet), 3 * TIMEOUT_S)
            await raw.report_loads(names)
            await until(lambda: is_measured(fleet, LARGE), TIMEOUT_S)
            yield
        finally:
            beating.cancel()
            await asyncio.gather(beating, return_exceptions=True)


async def _leader_api(fleet: Fleet) -> str | None:
    url: str | None = (await fleet.get("/v1/cluster"))["leader_api"]
    return url


async def _is_placed(fleet: Fleet) -> bool:
    await asyncio.sleep(1.0)
    body = await fleet.get(f"/v1/namespaces/{LARGE}/balance/placement")
    return bool(body["vacant"] == 0)


class RawExecutors:
    """Sends heartbeats for many executors without the kit."""

    def __init__(self, session: aiohttp.ClientSession, base: str) -> None:
        self._session, self._base = session, base
        self._sequence = 0
        self._rng = random.Random(11)
        self._slots = asyncio.Semaphore(CONCURRENCY)

    async def keep_alive(self, names: list[str]) -> None:
        while True:
            await asyncio.sleep(HEARTBEAT_S)
            await self.heartbeat_all(names)

    async def heartbeat_all(self, names: list[str], **fields: Any) -> None:
        self._sequence += 1
        await asyncio.gather(*(self._heartbeat(name, self._sequence, **fields) for name in names))

    async def report_loads(self, names: list[str]) -> None:
        """Fetch each executor's assignments, and report them as running with random loads."""
        await asyncio.gather(*map(self._report, names))

    async def _report(self, name: str) -> None:
        async with (
            self._slots,
            self._session.get(f"{self._base}/{name}/assignments?incarnation={name}") as response,
        ):
            body = await response.json()
        shards = {
            line["key"]: {"epoch": line["epoch"], "load": self._rng.lognormvariate(0, 1) * 0.005}
            for line in body["assignments"]
        }
        self._sequence += 1
        await self._heartbeat(name, self._sequence, shards=shards)

    async def _heartbeat(self, name: str, sequence: int, **fields: Any) -> None:
        body = {"incarnation": name, "sequence": sequence, "host": f"h{name[-3:]}", **fields}
        if "shards" not in fields and fields.get("joining"):
            body["shards"] = {}
        await until(lambda: self._is_accepted(name, body), TIMEOUT_S)

    async def _is_accepted(self, name: str, body: dict[str, Any]) -> bool:
        async with (
            self._slots,
            self._session.post(f"{self._base}/{name}/heartbeat", json=body) as response,
        ):
            if response.status == HTTPStatus.SERVICE_UNAVAILABLE:  # between two leaders
                return False
            # 409: a later heartbeat arrived first and renewed the lease.
            assert response.status in {HTTPStatus.OK, HTTPStatus.CONFLICT}, await response.text()
            return True
