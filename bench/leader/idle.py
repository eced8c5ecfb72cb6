"""As many namespaces as a cluster can have, in which nothing changes."""

import asyncio
import time
from collections.abc import Awaitable
from itertools import cycle, repeat
from pathlib import Path
from statistics import median
from typing import Final

from bench.leader.cluster import (
    SCRAPE_INTERVAL_S,
    SMALL_SHARDS,
    Reader,
    create_small_namespaces,
    running,
)
from bench.namespaces import DEFAULT_LEASE, wait_until_assigned
from bench.scale import count_elections
from coordinator.core.state_machine import NAMESPACES_MAX
from tests.rig.cpu import cpu_s
from tests.rig.nodes import Nodes, running_nodes
from tests.rig.results import Measurement, print_progress
from tests.rig.simulated_executors import count_executors

LOOKUP_INTERVAL_S: Final = 0.02


async def run_round(folder: Path, *, is_quick: bool) -> list[Measurement]:
    """Measure without executors, then with them, and then with requests too."""
    count, seconds = (20, 2) if is_quick else (NAMESPACES_MAX, 30)
    async with running_nodes(folder, has_journal=True) as nodes:
        elections_before = count_elections(folder, nodes)
        executors = await create_small_namespaces(nodes, count)
        await asyncio.sleep(DEFAULT_LEASE["lease_ttl_s"] + 1)  # the claim windows end
        rows = await _cpu_during(nodes, "No executors", asyncio.sleep(seconds))
        with running(executors):
            await wait_until_assigned(executors, SMALL_SHARDS * count)
            rows += await _cpu_during(nodes, "An executor each", asyncio.sleep(seconds))
            rows += await _serve_reads(nodes, count, seconds)
            lapsed = count_executors(executors).lost_lease
        return [
            *rows,
            Measurement("Elections", count_elections(folder, nodes) - elections_before, ""),
            Measurement("Lapsed leases", lapsed, ""),
        ]


async def _serve_reads(nodes: Nodes, count: int, seconds: float) -> list[Measurement]:
    url = nodes.api_urls[await nodes.wait_for_leader()]
    owners = cycle(f"{url}/v1/namespaces/small-{number}/shards/0/owner" for number in range(count))
    ends_at = time.monotonic() + seconds
    lookups, scrapes = Reader(nodes, ends_at), Reader(nodes, ends_at)
    reads = asyncio.gather(
        lookups.repeat(owners, LOOKUP_INTERVAL_S),
        scrapes.repeat(repeat(f"{url}/metrics"), SCRAPE_INTERVAL_S),
    )
    return [
        *await _cpu_during(nodes, "Also lookups and scrapes", reads),
        Measurement("Median lookup", median(lookups.durations_s), "s"),
        Measurement("Slowest lookup", max(lookups.durations_s), "s"),
        Measurement("Median scrape of `/metrics`", median(scrapes.durations_s), "s"),
        Measurement("Failed reads", lookups.failed + scrapes.failed, ""),
    ]


async def _cpu_during(nodes: Nodes, phase: str, work: Awaitable[object]) -> list[Measurement]:
    leader, began_at = await nodes.wait_for_leader(), time.monotonic()
    before_s = {name: cpu_s([nodes.pid(name)]) for name in nodes.names}
    await work
    elapsed_s = time.monotonic() - began_at
    used = {
        name: 100 * (cpu_s([nodes.pid(name)]) - before_s[name]) / elapsed_s for name in before_s
    }
    print_progress(f"{phase}: the leader used {used[leader]:.1f} % of a core")
    return [
        Measurement(f"{phase}: the leader", used.pop(leader), "% of a core"),
        Measurement(f"{phase}: the busier follower", max(used.values()), "% of a core"),
    ]
