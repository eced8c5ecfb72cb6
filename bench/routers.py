"""Measures how long a change to a shard takes to reach every router, and compares it with etcd.

Each router has one connection to one of three nodes. The coordinator's routers long-poll a routing
table of 1,000 shards. With etcd, each router watches a key prefix instead. All routers run in this
process, so the time includes reading their responses.

For the coordinator, each round then kills the leader and makes one more change, which is timed from
the kill.
"""

import asyncio
import contextlib
import gc
import json
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path
from statistics import median
from typing import Final

from bench.cli import Result, add_rounds, make_parser, new_folder, positive, run_benchmark
from bench.namespaces import PATH, create_namespace
from bench.peers import etcd
from bench.peers.installed import ETCD
from bench.samples import Samples
from tests.rig.nodes import Nodes, running_nodes
from tests.rig.raw_http import Client

SHARDS: Final = 1_000
CHANGES: Final = 3
"""Changes per round. Their median is the round's value."""
PAUSE_S: Final = 1.0
"""The wait before each change, so that every router's next poll has reached its node."""
CONNECTS_AT_ONCE: Final = 250
"""With many more, connections would wait in the listen queue until they time out."""
FIRST_ADDRESS: Final = IPv4Address("127.1.0.1")
"""Each of the coordinator's routers has its own loopback address, as it would in production."""
RETRY_S: Final = 0.4
"""The longest delay before a router tries another node."""
TIMEOUT_S: Final = 120.0

ReportRevision = Callable[[int], None]
"""Called by a router with each revision that it receives, starting when it is connected."""
RouterLoop = Callable[[int, ReportRevision], Coroutine[None, None, None]]
"""One router's main loop. It takes the router's number, and receives changes until cancelled."""
ChangeShard = Callable[[int], Awaitable[int]]
"""Changes the shard with this number and returns the new revision."""


class Routers:
    """The latest revision of each router, and when the last one arrived."""

    def __init__(self) -> None:
        self._revisions: list[int] = []
        self._last_arrival = 0.0

    def add(self) -> ReportRevision:
        """Add a router, and return the function to which it reports."""
        self._revisions.append(-1)  # not yet connected
        return partial(self._record, len(self._revisions) - 1)

    def _record(self, router: int, revision: int) -> None:
        if revision > self._revisions[router]:
            self._revisions[router], self._last_arrival = revision, time.monotonic()

    async def wait_for_revision(self, revision: int) -> float:
        """Wait until every router has this revision, and return when the last one got it."""
        async with asyncio.timeout(TIMEOUT_S):
            while min(self._revisions) < revision:  # noqa: ASYNC110 - cheaper than waking per router
                await asyncio.sleep(0.05)
        return self._last_arrival


@contextlib.asynccontextmanager
async def running_routers(router_count: int, router_loop: RouterLoop) -> AsyncIterator[Routers]:
    """Run routers until the context exits. Waits until all are connected."""
    routers = Routers()
    tasks: list[asyncio.Task[None]] = []
    async with asyncio.TaskGroup() as group:
        for first in range(0, router_count, CONNECTS_AT_ONCE):
            numbers = range(first, min(router_count, first + CONNECTS_AT_ONCE))
            tasks += [group.create_task(router_loop(number, routers.add())) for number in numbers]
            await routers.wait_for_revision(revision=0)  # each has reported, so it is connected
        gc.freeze()  # scanning thousands of tasks would pause this process during a change
        yield routers
        for task in tasks:
            task.cancel()


async def time_changes(routers: Routers, change: ChangeShard) -> float:
    """Return the median time from a change's request until the last router has it."""
    times_s = []
    for shard in range(CHANGES):
        await asyncio.sleep(PAUSE_S)
        began = time.monotonic()
        revision = await change(shard)
        times_s.append(await routers.wait_for_revision(revision) - began)
    return median(times_s)


async def long_poll_routing_table(
    urls: list[str], cursor: str, number: int, report: ReportRevision
) -> None:
    """Act as router `number`: poll the routing table from `cursor`, and report each revision."""
    rng = random.Random(number)
    wait_s = 0  # the first response only shows that the router is connected
    with contextlib.closing(Client(urls, rng, source=str(FIRST_ADDRESS + number))) as client:
        while True:
            path = f"{PATH}/routing?after={cursor}&wait={wait_s}s"
            status, content = await client.request("GET", path, timeout_s=TIMEOUT_S)
            if status == 200:
                cursor = json.loads(content)["cursor"]
            if status in {200, 304}:
                report(revision_of(cursor))
                wait_s = 60
            else:
                await asyncio.sleep(rng.uniform(0.0, RETRY_S))


async def read_cursor(nodes: Nodes) -> str:
    return str(json.loads(await nodes.request_leader("GET", f"{PATH}/routing"))["cursor"])


def revision_of(cursor: str) -> int:
    """Return the revision, which is the part of a cursor after its last colon."""
    return int(cursor.rpartition(":")[2])


async def on_coordinator(folder: Path, router_count: int) -> tuple[float, float]:
    """Return the seconds for a change to arrive: normally, and after the leader is killed."""
    async with running_nodes(folder) as nodes:

        async def park(shard: int) -> int:
            await nodes.request_leader("POST", f"{PATH}/shards/{shard}/drain", {"reason": "bench"})
            return revision_of(await read_cursor(nodes))

        await create_namespace(nodes, SHARDS)
        poll_table = partial(long_poll_routing_table, nodes.urls, await read_cursor(nodes))
        async with running_routers(router_count, poll_table) as routers:
            change_s = await time_changes(routers, park)
            await asyncio.sleep(PAUSE_S)
            leader, killed_at = await nodes.wait_for_leader(), time.monotonic()
            await nodes.kill(leader)
            revision = await park(shard=CHANGES)  # the first shard that is not yet parked
            return change_s, await routers.wait_for_revision(revision) - killed_at


async def on_etcd(folder: Path, router_count: int) -> float:
    """Return the seconds for a change to arrive."""
    async with etcd.running_cluster(folder) as cluster:

        async def watch_shards(number: int, report: ReportRevision) -> None:
            async for entries in etcd.watch(cluster.urls[number % len(cluster.urls)], "/shards/"):
                report(entries[-1].revision if entries else 0)

        async with running_routers(router_count, watch_shards) as routers:
            return await time_changes(routers, lambda key: cluster.put(f"/shards/{key}", "parked"))


async def measure(root: Path, rounds: int, router_counts: Sequence[int]) -> Result:
    """Measure the systems in turn, each on new servers in every round."""
    samples, note = Samples(), ETCD.describe()
    for router_count in router_counts:
        row = f"{router_count:,} routers"
        for _ in range(rounds):
            change_s, after_kill_s = await on_coordinator(new_folder(root), router_count)
            samples.add(row, "Coordinator", change_s, "s")
            samples.add(f"{row}, after the leader is killed", "Coordinator", after_kill_s, "s")
            if ETCD.is_installed:
                samples.add(row, "etcd", await on_etcd(new_folder(root), router_count), "s")
    return Result({"routers": samples.table("Time until every router has a change")}, notes=[note])


def main(argv: Sequence[str]) -> int:
    parser = make_parser("routers", __doc__)
    add_rounds(parser)
    parser.add_argument(
        "--routers", type=positive, nargs="+", default=[1_000, 10_000], help="default 1000 10000"
    )
    args = parser.parse_args(argv)
    return run_benchmark(lambda root: measure(root, args.rounds, args.routers), as_json=args.json)
