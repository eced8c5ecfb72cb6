"""Measures the write outage when the leader is killed repeatedly under load.

Runs
three nodes and four executors as processes, with continuous writes through all nodes. The leader
gets SIGKILL at a random time and restarts, empty or from its journal, before the next kill. Peers
detect a kill from the closed connections. `--silent` simulates a lost machine instead: it freezes
the process and kills it after the others recover. `--anyone` picks a random member, usually a
follower. Exits with 0 only if no shard moved, no lease expired, no
acknowledged write was lost and no term had two leaders.
"""

import asyncio
import random
import signal
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final

from bench.cli import Result, make_parser, run_benchmark
from coordinator.demo.fleet import Fleet
from coordinator.demo.ownership import Activity, epoch_faults, overlaps
from coordinator.demo.records import read_records
from coordinator.demo.workload import Workload, read_series
from shard_coordinator._support.clock import lease_now_s
from tests.rig.elections import election_conflicts
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.rig.registers import Registers
from tests.rig.results import (
    Row,
    percentile,
    progress,
    spread,
)

EXECUTORS: Final = 4
SHARDS: Final = 60
LEASE_S: Final = 3.0
"""Several times the usual outage, so any expired lease is caused by a failover."""
POLICY: Final = {
    "lease_ttl_s": LEASE_S,
    "heartbeat_interval_s": 0.5,
    "initial_hold_s": 0.2,
    "balancer": {"mode": "off"},  # so any move is caused by a failover
}
CALM_S: Final = (0.3, 1.0)
"""The random delay between a node's restart and the next kill."""
AGAIN_S: Final = 10.0
"""The run fails if no write succeeds for this long."""


@dataclass(frozen=True, slots=True)
class Options:
    """The benchmark options."""

    kills: int
    is_silent: bool
    is_anyone: bool
    has_journal: bool


@dataclass(slots=True)
class Measurements:
    """The measurements of one run."""

    outages_s: list[float] = field(default_factory=list)
    faults: list[str] = field(default_factory=list)
    writes: int = 0
    unknown: int = 0
    moves: int = 0
    lease_left_min_s: float = LEASE_S


async def run(folder: Path, options: Options, rng: random.Random) -> Result:
    """Run all kills and check the executors' records."""
    result = Measurements()
    series = read_series()
    async with Processes(folder) as processes:
        fleet = Fleet(
            folder,
            processes,
            namespace="flights",
            executors={f"executor-{number}": f"host-{number}" for number in range(EXECUTORS)},
            keys=sorted(series)[:SHARDS],
            workload=Workload(series, lease_now_s()),
            nodes=Nodes(folder, processes, has_journal=options.has_journal),
        )
        try:
            await fleet.start_nodes(POLICY)
            await fleet.start_executors()
            await fleet.place()
            async with Registers(fleet.nodes) as registers:
                for number in range(options.kills):
                    await one_kill(fleet, registers, rng, options, result)
                    progress(
                        f"kill {number + 1:2}  writes again after {result.outages_s[-1]:.3f} s"
                    )
            result.writes = sum(attempt.is_acknowledged for attempt in registers.attempts)
            result.unknown = sum(len(register.unknown) for register in registers.registers)
            result.moves = fleet.moves
            result.faults += election_conflicts(folder, fleet.nodes.names) + fleet_faults(fleet)
            result.lease_left_min_s = lease_left_min_s(folder)
        finally:
            await fleet.close()
    victim = "any" if options.is_anyone else "leader"
    loss = "silent" if options.is_silent else "killed"
    spreads = [spread(f"{victim} {loss}: no writes", "s", result.outages_s)]
    return Result(rows_of(result), asdict(options), failures_of(result), spreads)


async def one_kill(
    fleet: Fleet, registers: Registers, rng: random.Random, options: Options, result: Measurements
) -> None:
    """Kill a node, wait for a write, verify all registers and restart the node."""
    nodes = fleet.nodes
    await asyncio.sleep(rng.uniform(*CALM_S))
    victim = rng.choice(nodes.names) if options.is_anyone else await nodes.leader()
    since = time.monotonic()
    if options.is_silent:
        fleet.processes.send(victim, signal.SIGSTOP)
    else:
        await nodes.kill(victim)
    first = await registers.first_after(since, AGAIN_S)
    result.outages_s.append(first.ended_at - since)
    if options.is_silent:
        await nodes.kill(victim)
    result.faults += await registers.faults()
    await nodes.start(victim)
    await nodes.ready([victim])


def fleet_faults(fleet: Fleet) -> list[str]:
    """Report shards that stopped, moved or had two owners, from the executors' records."""
    tenures = fleet.tenures()
    failures = [f"two owners: {one}" for one in overlaps(tenures)]
    failures += [f"epochs: {pair}" for pair in epoch_faults(tenures)]
    failures += [f"stopped: {one}" for one in tenures if one.ended_at is not None]
    if len(tenures) != len(fleet.keys):
        failures.append(f"{len(fleet.keys)} shards were started {len(tenures)} times")
    return failures


def lease_left_min_s(folder: Path) -> float:
    """Return the lowest remaining lease time of any executor, sampled ten times per second."""
    notes: Iterator[Activity] = read_records(sorted(folder.glob("executor-*.notes")), Activity)
    return min((one.until - one.at for one in notes if one.kind == "lease"), default=0.0)


def rows_of(result: Measurements) -> list[Row]:
    """Return the outage distribution, and the counts that must be zero."""
    ordered = sorted(result.outages_s)
    return [
        Row("failover_p50", percentile(ordered, 0.5), "s"),
        Row("failover_p90", percentile(ordered, 0.9), "s"),
        Row("failover_max", percentile(ordered, 1.0), "s"),
        Row("lease_left_min", result.lease_left_min_s, "s", "lease duration", LEASE_S),
        Row("shards_moved", result.moves, "shards"),
        Row("writes_acknowledged", result.writes, "writes"),
        Row("writes_unknown", result.unknown, "writes"),
    ]


def failures_of(result: Measurements) -> list[str]:
    """Return a message for each failed check."""
    failures = list(result.faults)
    if result.moves:
        failures.append(f"{result.moves} shards moved")
    if result.lease_left_min_s <= 0.0:
        failures.append("a lease expired")
    return failures


def main(argv: Sequence[str]) -> int:
    parser = make_parser("failover", __doc__)
    parser.add_argument("--kills", type=int, default=30, help="number of kills (default 30)")
    parser.add_argument("--silent", action="store_true", help="freeze the node before killing it")
    parser.add_argument("--journal", action="store_true", help="nodes keep a journal on disk")
    parser.add_argument("--seed", type=int, default=1, help="random seed for kill timing")
    parser.add_argument("--anyone", action="store_true", help="kill a random member")
    args = parser.parse_args(argv)
    options = Options(max(1, args.kills), args.silent, args.anyone, args.journal)
    rng = random.Random(args.seed)
    return run_benchmark(lambda folder: run(folder, options, rng), as_json=args.json)
