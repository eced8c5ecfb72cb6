"""Simulates many executors by sending their heartbeats directly, which costs less than the kit.

The dashboard's browser tests use it to show a namespace with 1,000 executors. `cluster` holds the
real nodes, and `POLICY` is the policy of those tests. The executors run nothing: they only join,
renew their leases and report made-up loads once.
"""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from http import HTTPStatus
from typing import Any

import aiohttp

from tests.browser.cluster import POLICY, Cluster, is_measured
from tests.browser.page import TIMEOUT_S
from tests.waiting import until

LARGE_NAMESPACE = "large"
LEASE_S = 120.0
HEARTBEAT_S = 15.0
CONCURRENT_REQUESTS_MAX = 16


@contextlib.asynccontextmanager
async def simulated_fleet(cluster: Cluster, *, executors: int, shards: int) -> AsyncIterator[None]:
    """Create a fixed namespace with `executors` executors, and yield once all shards have loads."""
    lease = {"lease_ttl_s": LEASE_S, "heartbeat_interval_s": HEARTBEAT_S}
    await cluster.create_namespace(
        LARGE_NAMESPACE, POLICY | lease, kind="fixed", shard_count=shards
    )
    leader = await until(lambda: _get_leader_url(cluster), TIMEOUT_S)
    executors_url = f"{leader}/v1/namespaces/{LARGE_NAMESPACE}/executors"
    names = [f"e{number:04}" for number in range(executors)]
    async with aiohttp.ClientSession() as session:
        fleet = SimulatedExecutors(session, executors_url)
        await fleet.heartbeat_all(names, joining=True)
        heartbeats = asyncio.create_task(fleet.keep_alive(names))
        try:
            await until(lambda: _is_placed(cluster), 3 * TIMEOUT_S)
            await fleet.report_loads(names)
            await until(lambda: is_measured(cluster, LARGE_NAMESPACE), TIMEOUT_S)
            yield
        finally:
            heartbeats.cancel()
            await asyncio.gather(heartbeats, return_exceptions=True)


async def _get_leader_url(cluster: Cluster) -> str | None:
    url: str | None = (await cluster.get_json("/v1/cluster"))["leader_api"]
    return url


async def _is_placed(cluster: Cluster) -> bool:
    await asyncio.sleep(1.0)  # this response is large, so do not request it often
    body = await cluster.get_json(f"/v1/namespaces/{LARGE_NAMESPACE}/balance/placement")
    return bool(body["vacant"] == 0)


class SimulatedExecutors:
    """Sends heartbeats for many executors without the kit."""

    def __init__(self, session: aiohttp.ClientSession, executors_url: str) -> None:
        self._session, self._executors_url = session, executors_url
        # One counter numbers the heartbeats of all executors. Each one's numbers need only grow.
        self._sequence = 0
        self._rng = random.Random(11)
        self._request_slots = asyncio.Semaphore(CONCURRENT_REQUESTS_MAX)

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
            self._request_slots,
            self._session.get(
                f"{self._executors_url}/{name}/assignments?incarnation={name}"
            ) as response,
        ):
            body = await response.json()
        shards = {
            assignment["key"]: {
                "epoch": assignment["epoch"],
                # Most shards are light and a few are heavy.
                "load": self._rng.lognormvariate(0, 1) * 0.005,
            }
            for assignment in body["assignments"]
        }
        self._sequence += 1
        await self._heartbeat(name, self._sequence, shards=shards)

    async def _heartbeat(self, name: str, sequence: int, **fields: Any) -> None:
        host = f"h{name[-3:]}"  # "e0777" runs on "h777"
        body = {"incarnation": name, "sequence": sequence, "host": host, **fields}
        if fields.get("joining"):
            body.setdefault("shards", {})  # a new executor reports that it runs no shards
        await until(lambda: self._try_heartbeat(name, body), TIMEOUT_S)

    async def _try_heartbeat(self, name: str, body: dict[str, Any]) -> bool:
        """Send a heartbeat once. Return False if it must be sent again."""
        async with (
            self._request_slots,
            self._session.post(f"{self._executors_url}/{name}/heartbeat", json=body) as response,
        ):
            if response.status == HTTPStatus.SERVICE_UNAVAILABLE:  # between two leaders
                return False
            # 409: a later heartbeat arrived first and renewed the lease.
            assert response.status in {HTTPStatus.OK, HTTPStatus.CONFLICT}, await response.text()
            return True
