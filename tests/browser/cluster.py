"""Three-node clusters of real processes, with executors of the kit, for the browser tests."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Any

import msgspec

from shard_coordinator import Executor, Operator, Shard
from tests.browser.page import TIMEOUT_S
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.waiting import until

NAMESPACE = "flights"
POLICY: dict[str, Any] = {
    # Leases outlast a busy machine, but loads are reported often.
    "lease_ttl_s": 30.0,
    "heartbeat_interval_s": 0.5,
    "initial_hold_s": 0.2,  # how long the first placement waits for more executors
    "join_ramp_ratio": 1.0,  # no ramp-up
    # Nothing moves for balance. Loads are averaged over 20 s, and the highest acceptable
    # utilisation is 75 %.
    "balancer": {"mode": "off", "interval_s": 1.0, "smoothing_horizon_s": 20.0, "high_mark": 0.75},
}


class Cluster:
    """A running cluster and its operator client."""

    def __init__(self, nodes: Nodes, operator: Operator) -> None:
        self.nodes = nodes
        self.operator = operator

    async def get_json(self, path: str, node: str | None = None) -> Any:
        """Return the JSON at `path`, retrying while the node responds with 503."""
        url = self.nodes.api_urls[node or self.nodes.running[0]]

        async def response_unless_503() -> Any:
            status, body = await self.nodes.request("GET", url + path, timeout_s=20.0)
            is_electing = status == HTTPStatus.SERVICE_UNAVAILABLE
            return None if is_electing else (status, body)

        status, body = await until(response_unless_503, TIMEOUT_S)
        assert status == 200, body
        return msgspec.json.decode(body)

    async def create_namespace(self, name: str, policy: Mapping[str, Any], **options: Any) -> None:
        """Create a namespace and wait for its claim window to close.

        The window's length depends on the lease, so the policy's own lease is set only afterwards.
        """
        short = {"lease_ttl_s": 2.0, "heartbeat_interval_s": 0.5}
        await self.operator.create_namespace(name, policy={**policy, **short}, **options)

        async def is_claim_window_closed() -> bool:
            return not (await self.get_json(f"/v1/namespaces/{name}"))["recovering"]

        await until(is_claim_window_closed, TIMEOUT_S)
        await self.operator.change_policy(name, {key: policy[key] for key in short})

    async def find_follower(self) -> str:
        status = await until(self._status_with_leader, TIMEOUT_S)
        return next(name for name in self.nodes.running if name != status.leader)

    async def _status_with_leader(self) -> Any:
        status = await self.nodes.cluster_view(self.nodes.running[0])
        return status if status is not None and status.leader in self.nodes.running else None

    async def run_executor(self, name: str, host: str, **options: Any) -> None:
        """Run an executor until it is cancelled. `options` go to the kit."""

        async def set_random_load(shard: Shard) -> None:
            shard.set_load(0.01 * random.Random(shard.key).lognormvariate(0.0, 1.0))

        async with Executor(
            self.nodes.urls,
            namespace=NAMESPACE,
            name=name,
            host=host,
            address=f"{host}.example:7933",
            version="2026.11.1",
            join_timeout_s=TIMEOUT_S,
            on_start=set_random_load,
            on_stop=lambda _: None,
            **options,
        ):
            await asyncio.Event().wait()


@contextlib.asynccontextmanager
async def running_cluster(folder: Path) -> AsyncIterator[Cluster]:
    """Start an empty three-node cluster."""
    async with Processes(folder) as processes:
        nodes = Nodes(folder, processes)
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(nodes.close_connections)
            await nodes.start_all()
            yield Cluster(nodes, await stack.enter_async_context(Operator(nodes.urls)))


@contextlib.asynccontextmanager
async def running_executors(
    cluster: Cluster, options_by_name: Mapping[str, Mapping[str, Any]]
) -> AsyncIterator[None]:
    """Run these executors of the kit, and yield once all of them have joined."""
    tasks = [
        asyncio.create_task(cluster.run_executor(name, **options))
        for name, options in options_by_name.items()
    ]

    async def have_joined() -> bool:
        body = await cluster.get_json(f"/v1/namespaces/{NAMESPACE}/executors")
        return {item["executor"] for item in body["executors"]} == set(options_by_name)

    try:
        await until(have_joined, TIMEOUT_S)
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@contextlib.asynccontextmanager
async def cluster_with_load(
    folder: Path, *, executors: int, shards: int, **policy: Any
) -> AsyncIterator[Cluster]:
    """Run a cluster whose namespace has executors, two per host, and shards that report loads."""
    options_by_name = {
        f"executor-{number}": {"host": f"host-{(number + 1) // 2}"}
        for number in range(1, executors + 1)
    }
    async with running_cluster(folder) as cluster:
        await cluster.create_namespace(NAMESPACE, POLICY | policy, kind="open")
        async with running_executors(cluster, options_by_name):
            keys = [f"route-{number:03}" for number in range(shards)]
            await cluster.operator.declare_shards(NAMESPACE, keys)
            await until(lambda: is_measured(cluster, NAMESPACE), TIMEOUT_S)
            yield cluster


async def is_measured(cluster: Cluster, namespace: str) -> bool:
    """Whether every shard has an owner and a reported load."""
    body = await cluster.get_json(f"/v1/namespaces/{namespace}/balance/placement")
    return body["vacant"] == body["unmeasured"] == 0 and body["hottest"] > 0.0
