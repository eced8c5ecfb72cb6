"""Measures the time and bytes needed to deliver a change to all long-polling routers.

Each of three nodes serves a third of
the routers, while the 1,000 executors that own the shards heartbeat and poll at the leader. Each
change parks a shard. It is timed from before the request until the last router's response, so it
includes the commit. A run with a hundredth of the shards shows whether the update size depends on
the table size. Finally the executors stop and the leader is killed. The next change must reach
every router, including those that lost their node.
"""

import asyncio
import itertools
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, Final

import aiohttp
import msgspec

from bench.api.target import Fleet, create_fleet
from bench.cli import Result, make_parser, run_benchmark
from bench.fanout.background import executors_at_rest
from bench.fanout.routers import Watch
from bench.fanout.watchers import POLL_S, REACH_S, Watchers
from tests.rig.cpu import cpu_s
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.rig.results import Row, lower_is_better, progress

SMALL: Final = Fleet("fanout-small", 10, 100)
LARGE: Final = Fleet("fanout-large", 1_000, 100)
LONG_RELEASE_TIMEOUT: Final = {"handoff": {"release_timeout_s": 600.0}}
"""These executors never acknowledge a release, and a release timeout would cause an extra
change."""
ROUTERS: Final = 8_000
REQUEST_TIMEOUT_S: Final = 20.0


@dataclass(frozen=True, slots=True)
class Change:
    """The delivery measurements of one change."""

    last_s: float
    first_s: float
    bytes_per_router: float
    cpu_s: float
    """CPU time of all nodes."""


class Bench:
    """One cluster, its namespaces and their routers."""

    def __init__(self, folder: Path, processes: Processes, nodes: Nodes, routers: int) -> None:
        self._folder = folder
        self._processes = processes
        self._nodes = nodes
        self._routers = routers
        self._keys = itertools.count()
        self._cursor = ""

    async def of_fleet(self, fleet: Fleet, changes: int) -> tuple[Watchers, list[Change]]:
        """Start routers for the fleet's namespace and measure several changes."""
        namespace = fleet.namespace
        await self._retry("PATCH", namespace, {"policy": LONG_RELEASE_TIMEOUT})
        self._cursor = (await self._retry("GET", f"{namespace}/routing"))["cursor"]
        path = f"/v1/namespaces/{namespace}/routing"
        watch = Watch(self._nodes.urls, path, self._cursor, self._routers)
        watchers = await Watchers.start(self._folder, self._processes, namespace, watch)
        result = []
        for number in range(changes):
            await watchers.open()
            result.append(await self.change(watchers, namespace))
            progress(
                f"{fleet.shards:7,} shards  change {number + 1}"
                f"  first {result[-1].first_s * 1e3:6.1f} ms"
                f"  last {result[-1].last_s * 1e3:7.1f} ms"
                f"  {result[-1].bytes_per_router:,.0f} bytes each"
            )
        return watchers, result

    async def change(self, watchers: Watchers, namespace: str) -> Change:
        """Park one shard and wait until every router is notified."""
        pids = [self._processes.running[name].pid for name in self._nodes.running]
        before_s, began = cpu_s(pids), time.monotonic()
        key = next(self._keys)
        await self._retry("POST", f"{namespace}/shards/{key}/drain", {"reason": "bench.fanout"})
        update = await self._retry("GET", f"{namespace}/routing?after={self._cursor}&wait=5s")
        self._cursor = update["cursor"]
        seen = await watchers.reached(int(self._cursor.rpartition(":")[2]))
        return Change(
            last_s=seen.last_at - began,
            first_s=seen.first_at - began,
            bytes_per_router=seen.bytes / seen.routers,
            cpu_s=cpu_s(pids) - before_s,
        )

    async def kill_leader(self, watchers: Watchers, namespace: str) -> float:
        """Kill the leader and return the seconds until all routers see a later change."""
        began = time.monotonic()
        await self._nodes.kill(await self._nodes.leader())
        await self.change(watchers, namespace)
        return time.monotonic() - began

    async def _retry(self, method: str, path: str, body: object = None) -> Any:
        """Retry until success, since a new namespace or an election causes temporary errors."""
        async with asyncio.timeout(REACH_S):
            while True:
                try:
                    return await self._request(method, path, body)
                except (RuntimeError, aiohttp.ClientError, OSError, TimeoutError):
                    await asyncio.sleep(POLL_S)

    async def _request(self, method: str, path: str, body: object) -> Any:
        url = self._nodes.api[await self._nodes.leader()]
        status, raw = await self._nodes.request(
            method, f"{url}/v1/namespaces/{path}", body=body, timeout_s=REQUEST_TIMEOUT_S
        )
        if status >= 300:
            raise RuntimeError(f"{method} {path}: {status} {raw[:300]!r}")
        return msgspec.json.decode(raw)


async def run(folder: Path, routers: int, changes: int) -> Result:
    """Run all measurements on one cluster."""
    async with Processes(folder) as processes:
        nodes = Nodes(folder, processes)
        try:
            await nodes.start_all()
            bench = Bench(folder, processes, nodes, routers)
            await create_fleet(nodes, SMALL)
            held = await create_fleet(nodes, LARGE)
            url = nodes.api[await nodes.leader()]
            async with executors_at_rest(folder, processes, url, LARGE, held):
                few, small = await bench.of_fleet(SMALL, changes)
                await few.stop()
                many, large = await bench.of_fleet(LARGE, changes)
            await many.open()
            after_kill_s = await bench.kill_leader(many, LARGE.namespace)
            reports = await many.reports()
        finally:
            await nodes.close()
    progress(f"after the kill: {sum(one.reconnects for one in reports):,} reconnects")
    details = {"routers": routers, "executors": LARGE.executors}
    return Result(rows_of(routers, small, large, after_kill_s), details)


def rows_of(
    routers: int, small: list[Change], large: list[Change], after_kill_s: float
) -> list[Row]:
    """Return rows for the median change at each size and for the leader kill."""
    both = small + large
    return [
        Row("last_router_knows", median(one.last_s for one in large), "s"),
        Row("last_router_knows_worst", max(one.last_s for one in both), "s"),
        Row("first_router_knows", median(one.first_s for one in both), "s"),
        lower_is_better(
            "bytes_per_change",
            median(one.bytes_per_router for one in large),
            "bytes",
            f"with {SMALL.shards:,} shards instead of {LARGE.shards:,}",
            median(one.bytes_per_router for one in small),
        ),
        Row(
            "processor_time_per_router",
            median(one.cpu_s for one in both) / routers * 1e6,
            "us",
        ),
        Row("all_know_after_leader_kill", after_kill_s, "s"),
    ]


def main(argv: Sequence[str]) -> int:
    parser = make_parser("fanout", __doc__)
    parser.add_argument("--routers", type=int, default=ROUTERS, help=f"default {ROUTERS:,}")
    parser.add_argument("--changes", type=int, default=5, help="changes per size (default 5)")
    args = parser.parse_args(argv)
    routers, changes = max(1, args.routers), max(1, args.changes)
    return run_benchmark(lambda folder: run(folder, routers, changes), as_json=args.json)
