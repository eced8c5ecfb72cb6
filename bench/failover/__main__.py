"""Measures the write outage when the leader is killed repeatedly under load.

`python -m bench.failover [--json] [--kills N] [--silent] [--anyone] [--journal] [--seed N]`. Runs
three nodes and four executors as processes, with continuous writes through all nodes. The leader
gets SIGKILL at a random time and restarts, empty or from its journal, before the next kill. Peers
detect a kill from the closed connections. `--silent` simulates a lost machine instead: it freezes
the process and kills it after the others recover. `--anyone` picks a random member, usually a
follower. Exits with 0 only if the targets are met, no shard moved, no lease expired, no
acknowledged write was lost and no term had two leaders.
"""

import argparse
import asyncio
import random
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from coordinator.demo.fleet import Fleet
from coordinator.demo.ownership import Activity, epoch_faults, overlaps
from coordinator.demo.records import read_records
from coordinator.demo.workload import Workload, read_series
from shard_coordinator._support.clock import lease_now_s
from tests.rig.elections import rivals
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.rig.registers import Registers
from tests.rig.results import (
    Bar,
    Row,
    lower_is_better,
    machine,
    missed,
    percentile,
    progress,
    publish,
    spread,
)

EXECUTORS: Final = 4
SHARDS: Final = 60
LEASE_S: Final = 3.0
"""Twice the maximum outage target, so any expired lease is caused by a failover."""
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
PROMISES: Final = {"failover_p50": 1.2, "failover_max": 1.5}
"""Outage targets in seconds."""
BARS: Final = tuple(Bar(name, 1.0) for name in PROMISES)


@dataclass(frozen=True, slots=True)
class Asked:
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


async def run(folder: Path, asked: Asked, rng: random.Random) -> Measurements:
    """Run all kills and check the executors' records."""
    found = Measurements()
    series = read_series()
    async with Processes(folder) as processes:
        fleet = Fleet(
            folder,
            processes,
            namespace="flights",
            executors={f"executor-{number}": f"host-{number}" for number in range(EXECUTORS)},
            keys=sorted(series)[:SHARDS],
            workload=Workload(series, lease_now_s()),
            nodes=Nodes(folder, processes, has_journal=asked.has_journal),
        )
        try:
            await fleet.start_nodes(POLICY)
            await fleet.start_executors()
            await fleet.place()
            async with Registers(fleet.nodes) as registers:
                for number in range(asked.kills):
                    await one_kill(fleet, registers, rng, asked, found)
                    progress(f"kill {number + 1:2}  writes again after {found.outages_s[-1]:.3f} s")
            found.writes = sum(tried.is_acknowledged for tried in registers.tries)
            found.unknown = sum(len(register.unknown) for register in registers.registers)
            found.moves = fleet.moves
            found.faults += rivals(folder, fleet.nodes.names) + fleet_faults(fleet)
            found.lease_left_min_s = lease_left_min_s(folder)
        except (TimeoutError, RuntimeError):
            progress(tail_of_logs(folder))
            raise
        finally:
            await fleet.close()
    return found


async def one_kill(
    fleet: Fleet, registers: Registers, rng: random.Random, asked: Asked, found: Measurements
) -> None:
    """Kill a node, wait for a write, verify all registers and restart the node."""
    nodes = fleet.nodes
    await asyncio.sleep(rng.uniform(*CALM_S))
    victim = rng.choice(nodes.names) if asked.is_anyone else await nodes.leader()
    since = time.monotonic()
    if asked.is_silent:
        fleet.processes.send(victim, signal.SIGSTOP)
    else:
        await nodes.kill(victim)
    first = await registers.first_after(since, AGAIN_S)
    found.outages_s.append(first.ended_at - since)
    if asked.is_silent:
        await nodes.kill(victim)
    found.faults += await registers.faults()
    await nodes.start(victim)
    await nodes.ready([victim])


def tail_of_logs(folder: Path) -> str:
    """Return the end of each process's log."""
    return "\n".join(
        f"{path.stem}: {line}"
        for path in sorted(folder.glob("*.log"))
        for line in path.read_text(errors="replace").splitlines()[-15:]
    )


def fleet_faults(fleet: Fleet) -> list[str]:
    """Report shards that stopped, moved or had two owners, from the executors' records."""
    tenures = fleet.tenures()
    said = [f"two owners: {one}" for one in overlaps(tenures)]
    said += [f"epochs: {pair}" for pair in epoch_faults(tenures)]
    said += [f"stopped: {one}" for one in tenures if one.ended_at is not None]
    if len(tenures) != len(fleet.keys):
        said.append(f"{len(fleet.keys)} shards were started {len(tenures)} times")
    return said


def lease_left_min_s(folder: Path) -> float:
    """Return the lowest remaining lease time of any executor, sampled ten times per second."""
    notes: Iterator[Activity] = read_records(sorted(folder.glob("executor-*.notes")), Activity)
    return min((one.until - one.at for one in notes if one.kind == "lease"), default=0.0)


def rows_of(found: Measurements) -> list[Row]:
    """Return the outage distribution with its targets, and the counts that must be zero."""
    ordered = sorted(found.outages_s)
    figures = {
        "failover_p50": percentile(ordered, 0.5),
        "failover_p90": percentile(ordered, 0.9),
        "failover_max": percentile(ordered, 1.0),
    }
    return [
        *(
            lower_is_better(name, value, "s", "target", PROMISES[name])
            if name in PROMISES
            else Row(name, value, "s")
            for name, value in figures.items()
        ),
        Row("lease_left_min", found.lease_left_min_s, "s", "lease duration", LEASE_S),
        Row("shards_moved", found.moves, "shards"),
        Row("writes_acknowledged", found.writes, "writes"),
        Row("writes_unknown", found.unknown, "writes"),
    ]


def verdict(found: Measurements, rows: list[Row]) -> list[str]:
    """Return a message for each failed check."""
    said = [*missed(rows, BARS), *found.faults]
    if found.moves:
        said.append(f"{found.moves} shards moved")
    if found.lease_left_min_s <= 0.0:
        said.append("a lease expired")
    return said


def main() -> int:
    """Run the benchmark, print the results and check the targets."""
    parser = argparse.ArgumentParser(prog="bench.failover", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print JSON lines, summary last")
    parser.add_argument("--kills", type=int, default=30, help="number of kills (default 30)")
    parser.add_argument("--silent", action="store_true", help="freeze the node before killing it")
    parser.add_argument("--journal", action="store_true", help="nodes keep a journal on disk")
    parser.add_argument("--seed", type=int, default=1, help="random seed for kill timing")
    parser.add_argument("--anyone", action="store_true", help="kill a random member")
    told = parser.parse_args()
    asked = Asked(max(1, told.kills), told.silent, told.anyone, told.journal)
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="shard-coordinator-failover-") as folder:
        found = asyncio.run(run(Path(folder), asked, random.Random(told.seed)))
    rows = rows_of(found)
    faults = verdict(found, rows)
    summary: dict[str, object] = {
        "ok": not faults,
        "kills": len(found.outages_s),
        "victims": "anyone" if asked.is_anyone else "leaders",
        "loss": "silent" if asked.is_silent else "killed",
        "storage": "journal" if asked.has_journal else "memory",
        **machine(),
        "missed": faults[:20],
        "seconds": round(time.monotonic() - began, 1),
    }
    lost = f"{'any' if asked.is_anyone else 'leader'} {'silent' if asked.is_silent else 'killed'}"
    spreads = [spread(f"{lost}: no writes", "s", found.outages_s)]
    publish(rows, summary, as_json=told.json, spreads=spreads)
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
