"""Measures the latency and server CPU cost of notifying routers of a shard change.

Uses 1,000 routers, 1,000 shards and one change per second. Our routers long-poll three nodes. Each
etcd router watches all shards at one of three nodes.
"""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, Final

import aiohttp

from bench.api import target
from bench.fanout.routers import Watch
from bench.fanout.watchers import Watchers
from bench.peers import etcd
from bench.peers.installed import unavailable_peers
from tests.rig.cpu import cpu_s
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.rig.results import Row, lower_is_better, progress

ROUTERS: Final = 1_000
SHARDS: Final = 1_000
CHANGES: Final = 8
EVERY_S: Final = 1.0
NAMESPACE: Final = "watched"
PEERS: Final = "bench.peers.routers"

Change = Callable[[int], Awaitable[int]]
"""Changes one shard and returns the revision that routers will report."""


@dataclass(frozen=True, slots=True)
class Watched:
    """Servers with all routers connected."""

    watchers: Watchers
    pids: list[int]
    change: Change


@dataclass(frozen=True, slots=True)
class Notification:
    """The results of one round."""

    last_s: float
    """The median time from the request until the last router is notified."""
    cpu_us: float
    """CPU time across all servers per router and second, at one change per second."""


@asynccontextmanager
async def ours(folder: Path) -> AsyncIterator[Watched]:
    """Three nodes in memory."""
    async with Processes(folder) as processes:
        nodes = Nodes(folder, processes)
        try:
            await nodes.start_all()
            space = f"/v1/namespaces/{NAMESPACE}"
            kind = {"kind": "fixed", "shard_count": SHARDS, "policy": target.POLICY}
            await target.request_ok(nodes, "PUT", space, kind)
            cursor = await _cursor(nodes, space)
            pids = processes.pids
            watch = Watch(nodes.urls, f"{space}/routing", cursor, ROUTERS)
            watchers = await Watchers.start(folder, processes, "ours", watch)

            async def change(number: int) -> int:
                path = f"{space}/shards/{number}/drain"
                await target.request_ok(nodes, "POST", path, {"reason": "bench.peers"})
                return int((await _cursor(nodes, space)).rpartition(":")[2])

            yield Watched(watchers, pids, change)
        finally:
            await nodes.close()


async def _cursor(nodes: Nodes, space: str) -> str:
    body: dict[str, Any] = json.loads(await target.request_ok(nodes, "GET", f"{space}/routing"))
    return str(body["cursor"])


@asynccontextmanager
async def of_etcd(folder: Path) -> AsyncIterator[Watched]:
    """Three nodes of etcd."""
    async with Processes(folder) as processes, aiohttp.ClientSession() as session:
        urls = await etcd.start(folder, processes)

        async def change(number: int) -> int:
            request = etcd.put(f"/shards/{number}", {"owner": f"executor-{number}"})
            async with session.post(f"{urls[0]}{request.path}", data=request.body) as response:
                response.raise_for_status()
                body: dict[str, Any] = await response.json()
            return int(body["header"]["revision"])

        for number in range(SHARDS):
            await change(number)
        pids = processes.pids
        watch = Watch(urls, "/shards/", "", ROUTERS)
        watchers = await Watchers.start(folder, processes, "etcd", watch, PEERS)
        yield Watched(watchers, pids, change)


async def measure(watched: Watched) -> Notification:
    """Change one shard per second and wait until every router is notified."""
    last_s: list[float] = []
    before_s, began = cpu_s(watched.pids), time.monotonic()
    for number in range(CHANGES):
        requested_at = time.monotonic()
        revision = await watched.change(number)
        seen = await watched.watchers.reached(revision)
        last_s.append(seen.last_at - requested_at)
        await asyncio.sleep(max(0.0, began + (number + 1) * EVERY_S - time.monotonic()))
    spent_s, passed_s = cpu_s(watched.pids) - before_s, time.monotonic() - began
    return Notification(median(last_s), spent_s / watched.watchers.routers / passed_s * 1e6)


System = Callable[[Path], AbstractAsyncContextManager[Watched]]
SYSTEMS: Final[dict[str, System]] = {"ours": ours, "etcd_http": of_etcd}


async def run(folder: Path, rounds: int) -> dict[str, list[Notification]]:
    """Run all rounds, alternating between the systems."""
    result: dict[str, list[Notification]] = {}
    for number in range(rounds):
        for name, system in SYSTEMS.items():
            if name in unavailable_peers():
                continue
            at = folder / f"watched-{name}-{number}"
            at.mkdir()
            async with system(at) as watched:
                notification = await measure(watched)
            result.setdefault(name, []).append(notification)
            progress(
                f"round {number + 1}  {name:9} the last of {ROUTERS:,} routers notified in"
                f" {notification.last_s * 1e3:7.1f} ms,"
                f" {notification.cpu_us:6.1f} us per router and second"
            )
    return result


def rows_of(result: dict[str, list[Notification]], names: dict[str, str]) -> list[Row]:
    """Compare our medians over all rounds with each peer's."""
    rows = []
    for peer, theirs in result.items():
        if peer == "ours":
            continue
        for name, unit in (("last_s", "s"), ("cpu_us", "us")):
            our_value = median(getattr(one, name) for one in result["ours"])
            peer_value = median(getattr(one, name) for one in theirs)
            label = {"last_s": "routers_know", "cpu_us": "cpu_per_router_second"}[name]
            rows.append(
                lower_is_better(f"{label}_{peer}", our_value, unit, names[peer], peer_value)
            )
    return rows
