"""Grows a fleet until the cluster refuses joins or loses a lease.

Three nodes use
default settings. Each step adds a namespace with the default policy, 1,000 simulated executors and
100 shards for each. If joins are refused, the leader is then killed, and the leases must hold under
its successor too. `--admit-all` turns the refusals off. Exits with 0 only if no lease was lost, or
with `--admit-all`. Takes under four minutes.
"""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from bench.api import target
from bench.cli import Result, make_parser, run_benchmark
from tests.rig.cpu import cpu_s
from tests.rig.drivers import Driver
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.rig.results import Row, progress
from tests.rig.simulated_executors import Counts, Group

EXECUTORS: Final = 12_000
STEP: Final = 1_000
SHARDS_EACH: Final = 100
STEP_S: Final = 12.0
"""Enough to join, wait out the initial hold and place the shards."""
HOLD_S: Final = 20.0
"""How long the final size is watched: two leases."""


class Growth:
    """A cluster and its growing fleet."""

    def __init__(self, folder: Path, processes: Processes, nodes: Nodes) -> None:
        self._folder = folder
        self._processes = processes
        self._nodes = nodes
        self._drivers: list[Driver] = []

    async def add(self, executors: int) -> None:
        """Start the executors of the next namespace."""
        number = len(self._drivers)
        group = Group(self._nodes.urls, f"fleet-{number}", executors, f"127.0.0.{2 + number}")
        module = "tests.rig.simulated_executors"
        self._drivers.append(
            await Driver.start(self._folder, self._processes, group.namespace, module, group)
        )

    async def watch(self, seconds: float) -> tuple[Counts, float]:
        """Wait, then return the fleet's state and the busiest node's percent of a core."""
        pids = [self._processes.running[name].pid for name in self._nodes.running]
        before = [cpu_s([pid]) for pid in pids]
        await asyncio.sleep(seconds)
        used_s = max(cpu_s([pid]) - was for pid, was in zip(pids, before, strict=True))
        groups = await asyncio.gather(*[driver.query(Counts) for driver in self._drivers])
        total = Counts(*map(sum, zip(*map(msgspec.structs.astuple, groups), strict=True)))
        progress(f"{total}, leader at {used_s / seconds:.0%} of a core")
        return total, 100.0 * used_s / seconds


async def grow(growth: Growth, nodes: Nodes, steps: int, step: int) -> dict[str, float]:
    """Return the largest size without a lost lease, and what happened beyond it."""
    held, leader_cpu, counts = 0, 0.0, Counts()
    for number in range(steps + 1):
        is_last = number == steps or counts.refused >= step
        if not is_last:
            await growth.add(step)
        counts, cpu = await growth.watch(HOLD_S if is_last else STEP_S)
        if counts.lost:
            break
        held, leader_cpu = counts.joined, cpu
        if is_last:
            break
    result = {"held": held, "leader": leader_cpu, "refused": counts.refused, "lost": counts.lost}
    if not counts.lost:
        await nodes.kill(await nodes.leader())
        result["lost_after_election"] = (await growth.watch(HOLD_S))[0].lost
    return result


async def run(folder: Path, steps: int, step: int, *, admits_all: bool) -> Result:
    """Start a cluster, create its namespaces and grow the fleet."""
    async with Processes(folder) as processes:
        nodes = Nodes(folder, processes)
        if admits_all:
            nodes.program = ("-m", "bench.capacity.node")
        try:
            await nodes.start_all()
            for number in range(steps):
                space = {"kind": "fixed", "shard_count": step * SHARDS_EACH}
                await target.request_ok(nodes, "PUT", f"/v1/namespaces/fleet-{number}", space)
            figures = await grow(Growth(folder, processes, nodes), nodes, steps, step)
        finally:
            await nodes.close()
    rows = [Row(name, v, "% of a core" if name == "leader" else "") for name, v in figures.items()]
    lost = figures.get("lost_after_election", figures["lost"])
    failures = [f"{lost} executors lost their leases"] if lost and not admits_all else []
    details = {"executors_max": steps * step, "shards_per_executor": SHARDS_EACH}
    return Result(rows, details, failures)


def main(argv: Sequence[str]) -> int:
    parser = make_parser("capacity", __doc__)
    parser.add_argument("--executors", type=int, default=EXECUTORS, help=f"default {EXECUTORS:,}")
    parser.add_argument("--step", type=int, default=STEP, help=f"default {STEP:,}")
    parser.add_argument("--admit-all", action="store_true", help="never refuse a join")
    args = parser.parse_args(argv)
    if not 1 <= args.step <= args.executors <= 200 * args.step:
        parser.error("--executors must be 1 to 200 times --step, which must be positive")
    steps = args.executors // args.step
    return run_benchmark(
        lambda folder: run(folder, steps, args.step, admits_all=args.admit_all), as_json=args.json
    )
