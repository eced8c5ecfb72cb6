"""Measures how long a change to a shard takes to reach every router, and compares it with etcd.

Each router has one connection to one of three nodes. The coordinator's routers long-poll a routing
table of 1,000 shards. With etcd, each router watches a key prefix instead. All routers run in this
process, so the time includes reading their responses. On the coordinator, the change parks a shard;
on etcd, it writes the shard's key.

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

from bench.baselines import etcd
from bench.baselines.installed import ETCD
from bench.cli import (
    Result,
    add_rounds_option,
    create_round_folder,
    make_parser,
    positive_int,
    run_benchmark,
)
from bench.namespaces import NAMESPACE_PATH, create_namespace
from bench.samples import Samples
from tests.rig.nodes import Nodes, running_nodes
from tests.rig.raw_http import RawHttpClient

SHARD_COUNT: Final = 1_000
CHANGES_PER_ROUND: Final = 3
"""A round times this many changes, and reports the median."""
BEFORE_CHANGE_S: Final = 1.0
"""Long enough for every router's next poll to reach its node."""
CONNECTS_AT_ONCE: Final = 250
"""With many more, connections would wait in the listen queue until they time out."""
FIRST_ADDRESS: Final = IPv4Address("127.1.0.1")
"""Each of the coordinator's routers has its own loopback address, as it would in production."""
RETRY_DELAY_MAX_S: Final = 0.4
"""The longest delay before a router tries another node."""
TIMEOUT_S: Final = 120.0
NOT_CONNECTED: Final = -1
"""Stands for the revision of a router that has not reported one. It is below every real one."""

ReportRevision = Callable[[int], None]
"""Called by a router with each revision that it receives, starting when it is connected."""
RouterLoop = Callable[[int, ReportRevision], Coroutine[None, None, None]]
"""One router's main loop. It takes the router's number, and receives changes until cancelled."""
ChangeShard = Callable[[int], Awaitable[int]]
"""Changes the shard with this number and returns the new revision."""


class RevisionTracker:
    """The latest revision of each router, and when the last one arrived."""

    def __init__(self) -> None:
        self._revisions: list[int] = []
        self._last_arrival_at = 0.0

    def add_router(self) -> ReportRevision:
        """Add a router, and return the function to which it reports."""
        self._revisions.append(NOT_CONNECTED)
        return partial(self._record, len(self._revisions) - 1)

    def _record(self, router: int, revision: int) -> None:
        if revision > self._revisions[router]:
            self._revisions[router], self._last_arrival_at = revision, time.monotonic()

    async def wait_for_revision(self, revision: int) -> float:
        """Wait until every router has this revision, and return when the last one got it."""
        async with asyncio.timeout(TIMEOUT_S):
            while min(self._revisions) < revision:  # noqa: ASYNC110 - cheaper than waking per router
                await asyncio.sleep(0.05)
        return self._last_arrival_at

    async def wait_until_connected(self) -> None:
        """Wait until every router has reported any revision."""
        await self.wait_for_revision(NOT_CONNECTED + 1)


@contextlib.asynccontextmanager
async def running_routers(
    router_count: int, router_loop: RouterLoop
) -> AsyncIterator[RevisionTracker]:
    """Run routers until the context exits. Waits until all are connected."""
    tracker = RevisionTracker()
    tasks: list[asyncio.Task[None]] = []
    async with asyncio.TaskGroup() as group:
        for first in range(0, router_count, CONNECTS_AT_ONCE):
            numbers = range(first, min(router_count, first + CONNECTS_AT_ONCE))
            tasks += [
                group.create_task(router_loop(number, tracker.add_router())) for number in numbers
            ]
            await tracker.wait_until_connected()
        gc.freeze()  # scanning thousands of tasks would pause this process during a change
        yield tracker
        for task in tasks:
            task.cancel()


async def time_changes(tracker: RevisionTracker, change_shard: ChangeShard) -> float:
    """Return the median time from a change's request until the last router has it."""
    times_s = []
    for shard in range(CHANGES_PER_ROUND):
        await asyncio.sleep(BEFORE_CHANGE_S)
        began_at = time.monotonic()
        revision = await change_shard(shard)
        arrived_at = await tracker.wait_for_revision(revision)
        times_s.append(arrived_at - began_at)
    return median(times_s)


async def long_poll_routing_table(
    urls: list[str], cursor: str, number: int, report_revision: ReportRevision
) -> None:
    """Act as router `number`: poll the routing table from `cursor`, and report each revision."""
    rng = random.Random(number)
    wait_s = 0  # the first poll returns at once, so that the router reports that it is connected
    client = RawHttpClient(urls, rng, local_address=str(FIRST_ADDRESS + number))
    with contextlib.closing(client):
        while True:
            path = f"{NAMESPACE_PATH}/routing?after={cursor}&wait={wait_s}s"
            status, content = await client.request("GET", path, timeout_s=TIMEOUT_S)
            if status == 200:
                cursor = json.loads(content)["cursor"]
            if status in {200, 304}:  # 304: the table has not changed
                report_revision(revision_of(cursor))
                wait_s = 60
            else:
                await asyncio.sleep(rng.uniform(0.0, RETRY_DELAY_MAX_S))


async def read_cursor(nodes: Nodes) -> str:
    """Return the cursor of the leader's current routing table."""
    routing_table = json.loads(await nodes.request_leader("GET", f"{NAMESPACE_PATH}/routing"))
    return str(routing_table["cursor"])


def revision_of(cursor: str) -> int:
    """Return the revision, which is the part of a cursor after its last colon."""
    return int(cursor.rpartition(":")[2])


async def time_coordinator(folder: Path, router_count: int) -> tuple[float, float]:
    """Return the seconds for a change to arrive: normally, and after the leader is killed."""
    async with running_nodes(folder) as nodes:

        async def park_shard(shard: int) -> int:
            path = f"{NAMESPACE_PATH}/shards/{shard}/drain"  # draining a shard parks it
            await nodes.request_leader("POST", path, {"reason": "bench"})
            return revision_of(await read_cursor(nodes))

        await create_namespace(nodes, SHARD_COUNT)
        poll_table = partial(long_poll_routing_table, nodes.urls, await read_cursor(nodes))
        async with running_routers(router_count, poll_table) as tracker:
            change_s = await time_changes(tracker, park_shard)
            await asyncio.sleep(BEFORE_CHANGE_S)
            leader = await nodes.wait_for_leader()
            killed_at = time.monotonic()
            await nodes.kill(leader)
            # The earlier changes have parked the shards with lower numbers.
            revision = await park_shard(shard=CHANGES_PER_ROUND)
            arrived_at = await tracker.wait_for_revision(revision)
            return change_s, arrived_at - killed_at


async def time_etcd(folder: Path, router_count: int) -> float:
    """Return the seconds for a change to arrive."""
    async with etcd.running_cluster(folder) as cluster:

        async def watch_shards(number: int, report_revision: ReportRevision) -> None:
            url = cluster.urls[number % len(cluster.urls)]
            async for entries in etcd.watch(url, "/shards/"):
                # The first batch is empty, and only confirms that the watch exists.
                report_revision(entries[-1].revision if entries else 0)

        async def write_shard(shard: int) -> int:
            return await cluster.put(f"/shards/{shard}", "parked")

        async with running_routers(router_count, watch_shards) as tracker:
            return await time_changes(tracker, write_shard)


async def measure(root: Path, rounds: int, router_counts: Sequence[int]) -> Result:
    """Measure the systems in turn, each on new servers in every round."""
    samples = Samples()
    etcd_note = ETCD.caption_note()
    for router_count in router_counts:
        row = f"{router_count:,} routers"
        for _ in range(rounds):
            change_s, after_kill_s = await time_coordinator(create_round_folder(root), router_count)
            samples.add(row, "Coordinator", change_s, "s")
            samples.add(f"{row}, after the leader is killed", "Coordinator", after_kill_s, "s")
            if ETCD.is_installed:
                etcd_change_s = await time_etcd(create_round_folder(root), router_count)
                samples.add(row, etcd.COLUMN, etcd_change_s, "s")
    table = samples.to_table(heading="Time until every router has a change")
    return Result({"routers": table}, notes=[etcd_note])


def main(argv: Sequence[str]) -> int:
    parser = make_parser("routers", __doc__)
    add_rounds_option(parser)
    parser.add_argument(
        "--routers",
        type=positive_int,
        nargs="+",
        default=[1_000, 10_000],
        help="default 1000 10000",
    )
    args = parser.parse_args(argv)
    return run_benchmark(lambda root: measure(root, args.rounds, args.routers), as_json=args.json)
