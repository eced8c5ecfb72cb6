"""Measures a node's CPU for a new key, in fleets with many routers or many executors.

One node serves an open namespace, all routers' long polls, and simulated executors whose lease is
so long that their heartbeats do not matter. Ten new keys a second are looked up. The CPU counts
until every router has the last key, and includes what the node uses at rest.
"""

import asyncio
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from bench.cli import (
    Result,
    add_rounds_option,
    create_round_folder,
    make_parser,
    positive_int,
    run_benchmark,
)
from bench.namespaces import (
    LONG_LEASE,
    NAMESPACE,
    NAMESPACE_PATH,
    create_namespace,
    wait_until_assigned,
)
from bench.routers import long_poll_routing_table, read_cursor, revision_of, running_routers
from bench.samples import Samples
from tests.rig.nodes import Nodes, running_nodes
from tests.rig.simulated_executors import SimulatedGroup, running_simulated_group

KEY_COUNT: Final = 40
KEY_INTERVAL_S: Final = 0.1
SETTLE_S: Final = 2.0
"""Long enough for every long poll to reach the node, and for the initial hold to end."""


class Fleet(NamedTuple):
    """The numbers of long-polling clients."""

    routers: int
    executors: int


SMALLEST: Final = Fleet(routers=1, executors=4)


def main_thread_cpu_s(pid: int) -> float:
    """Return the CPU time of a node's event loop. `cpu_s` counts in steps that are too coarse."""
    running_ns = Path(f"/proc/{pid}/schedstat").read_text().split()[0]
    return int(running_ns) / 1e9


async def look_up(nodes: Nodes, key: str) -> None:
    """Create a shard, and wait until it has an owner."""
    await nodes.request_leader("GET", f"{NAMESPACE_PATH}/shards/{key}/owner")


async def run_round(folder: Path, fleet: Fleet) -> tuple[float, float]:
    """Return the CPU seconds per key, and the delay until every router has the last key."""
    async with running_nodes(folder, size=1) as nodes:
        await create_namespace(nodes, shard_count=None, policy=LONG_LEASE)
        group = SimulatedGroup(nodes.urls, NAMESPACE, fleet.executors, join_spread_s=1.0)
        async with running_simulated_group(group) as executors:
            await wait_until_assigned(executors, shard_count=0)
            await look_up(nodes, "first")
            poll_table = partial(long_poll_routing_table, nodes.urls, await read_cursor(nodes))
            async with running_routers(fleet.routers, poll_table) as tracker:
                await asyncio.sleep(SETTLE_S)
                pid = nodes.pid(nodes.names[0])
                began_at, cpu_before_s = time.monotonic(), main_thread_cpu_s(pid)
                for number in range(KEY_COUNT):
                    await asyncio.sleep(began_at + number * KEY_INTERVAL_S - time.monotonic())
                    last_lookup_at = time.monotonic()
                    await look_up(nodes, f"key-{number}")
                arrived_at = await tracker.wait_for_revision(revision_of(await read_cursor(nodes)))
                cpu_used_s = main_thread_cpu_s(pid) - cpu_before_s
                return cpu_used_s / KEY_COUNT, arrived_at - last_lookup_at


async def measure(root: Path, rounds: int, fleets: Sequence[Fleet]) -> Result:
    """Measure the fleets in turn, and compare each with the smallest one of its round."""
    samples = Samples()
    for _ in range(rounds):
        for fleet in (SMALLEST, *fleets):
            cpu_s, delay_s = await run_round(create_round_folder(root), fleet)
            if fleet is SMALLEST:
                smallest_cpu_s = cpu_s
            row = f"{fleet.routers:,} and {fleet.executors:,}"
            samples.add(row, "Node's CPU for a new key", cpu_s, "s")
            samples.add(row, "÷ the first row", cpu_s / smallest_cpu_s)
            samples.add(row, "Until every router has the key", delay_s, "s")
    return Result({"fanout": samples.to_table(heading="Routers and executors")})


def main(argv: Sequence[str]) -> int:
    parser = make_parser("fanout", __doc__)
    add_rounds_option(parser)
    parser.add_argument(
        "--routers", type=positive_int, nargs="+", default=[200, 1_000], help="default 200 1000"
    )
    parser.add_argument("--executors", type=positive_int, default=1_000, help="default 1000")
    args = parser.parse_args(argv)
    fleets = [SMALLEST._replace(routers=count) for count in args.routers]
    fleets.append(SMALLEST._replace(executors=args.executors))
    return run_benchmark(lambda root: measure(root, args.rounds, fleets), as_json=args.json)
