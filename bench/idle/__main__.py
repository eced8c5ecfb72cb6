"""Measures the nodes' CPU use with 1,000 executors at rest, beside the last release.

`python -m bench.idle [--json] [--executors N] [--seconds N] [--poll-leader] [--no-release]`. Each
version runs three nodes with the default policy, and executors built on its own kit. Each executor
owns 100 shards with noisy loads and is half full. A one-minute measurement first waits until the
leader writes loads to the log, which it does from its second minute on. Exits with 0 only if the
leader uses at most half of the release's CPU time.
"""

import argparse
import asyncio
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

import msgspec

from bench.api import target
from bench.api.target import Fleet
from bench.idle.kit import Counts, Part
from coordinator.core.model.policy import Policy
from coordinator.core.tracking.loads.checkpoint import PERIOD_S
from tests.rig.cpu import cpu_s
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.rig.releases import ROOT, module_arguments, unpack_release
from tests.rig.results import Bar, Row, lower_is_better, machine, missed, progress, publish

EXECUTORS: Final = 1_000
LOADS: Final = 100
BARS: Final = (Bar("leader", 2.0),)
UNIT: Final = "% of a core"
PER_PROCESS: Final = 250
"""Executors per driver process. With more, its event loop lags and they report saturation."""
STARTING: Final = {"lease_ttl_s": 60.0, "heartbeat_interval_s": 8.0}
"""The drivers are too busy for the default lease while they start their shards."""
RESTING: Final = {name: getattr(Policy(), name) for name in STARTING}
SETTLE_S: Final = 25.0
"""The shortest delay after the last shard has started."""
READY_S: Final = 180.0


async def measure(
    fleet: Fleet, release: Path | None, seconds: float, *, polls_leader: bool
) -> dict[str, float]:
    """Return the CPU use of the leader and of the busier follower, in percent of a core."""
    with tempfile.TemporaryDirectory(prefix="shard-coordinator-bench-") as name:
        folder = Path(name)
        async with Processes(folder) as processes:
            nodes = Nodes(folder, processes)
            if release is not None:
                nodes.program = module_arguments(release, "coordinator")
            try:
                await nodes.start_all()
                path = f"/v1/namespaces/{fleet.namespace}"
                await target.done(
                    nodes, "PUT", path, {"kind": "fixed", "shard_count": fleet.shards}
                )
                await target.done(nodes, "PATCH", path, {"policy": STARTING})
                urls = [nodes.api[await nodes.leader()]] if polls_leader else nodes.urls
                drivers = await _start_executors(folder, processes, fleet, urls, release or ROOT)
                await target.done(nodes, "PATCH", path, {"policy": RESTING})
                await asyncio.sleep(PERIOD_S if seconds >= PERIOD_S else SETTLE_S)
                before = await nodes.leader(), await _count(drivers)
                found = await _cpu_percent(processes, nodes, seconds)
                after = await nodes.leader(), await _count(drivers)
            finally:
                await nodes.close()
    if before != after:
        raise RuntimeError(f"the cluster was not at rest: {before} became {after}")
    return {"leader": found.pop(after[0]), "follower": max(found.values())}


async def _start_executors(
    folder: Path, processes: Processes, fleet: Fleet, urls: list[str], source: Path
) -> list[asyncio.subprocess.Process]:
    """Start the driver processes and wait until every shard runs."""
    drivers = []
    for first in range(0, fleet.executors, PER_PROCESS):
        names, file = fleet.names[first : first + PER_PROCESS], folder / f"kit-{first}.json"
        file.write_bytes(
            msgspec.json.encode(Part(str(source), urls, fleet.namespace, names, fleet.loads))
        )
        argv = [sys.executable, "-m", "bench.idle.kit", str(file)]
        drivers.append(await processes.start(file.stem, argv, has_output=True))
    async with asyncio.timeout(READY_S):
        while (await _count(drivers)).running < fleet.shards:  # noqa: ASYNC110 - other processes
            await asyncio.sleep(1.0)
    progress(f"{fleet.executors:,} executors run {fleet.shards:,} shards")
    return drivers


async def _count(drivers: list[asyncio.subprocess.Process]) -> Counts:
    total = Counts()
    for driver in drivers:
        assert driver.stdin is not None
        assert driver.stdout is not None
        driver.stdin.write(b"\n")
        async with asyncio.timeout(READY_S):
            line = await driver.stdout.readline()
        if not line:
            raise RuntimeError("a process with executors has ended")
        counts = msgspec.json.decode(line, type=Counts)
        total.running += counts.running
        total.stops += counts.stops
    return total


async def _cpu_percent(processes: Processes, nodes: Nodes, seconds: float) -> dict[str, float]:
    pids = {name: processes.running[name].pid for name in nodes.names}
    before_s = {name: cpu_s([pid]) for name, pid in pids.items()}
    began = time.monotonic()
    await asyncio.sleep(seconds)
    spent_s = time.monotonic() - began
    return {n: (cpu_s([pid]) - before_s[n]) / spent_s * 100.0 for n, pid in pids.items()}


def rows_of(ours: dict[str, float], released: dict[str, float]) -> list[Row]:
    """Put each figure beside the release's, if that was measured."""
    return [
        lower_is_better(name, value, UNIT, "0.1.0", released[name])
        if released
        else Row(name, value, UNIT)
        for name, value in ours.items()
    ]


def main() -> int:
    """Run the benchmark, print the results and check the target."""
    parser = argparse.ArgumentParser(prog="bench.idle", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print JSON lines, summary last")
    parser.add_argument("--executors", type=int, default=EXECUTORS, help=f"default {EXECUTORS:,}")
    parser.add_argument(
        "--seconds", type=float, default=PERIOD_S, help="time to measure (default 60)"
    )
    parser.add_argument("--poll-leader", action="store_true", help="all long polls at the leader")
    parser.add_argument("--no-release", action="store_true", help="measure only the current code")
    args = parser.parse_args()
    began = time.monotonic()
    fleet = Fleet("idle", max(2, args.executors), LOADS)

    def run(release: Path | None) -> dict[str, float]:
        return asyncio.run(measure(fleet, release, args.seconds, polls_leader=args.poll_leader))

    ours, released = run(None), {}
    if not args.no_release:
        progress(f"leader: {ours['leader']:.1f} {UNIT}; the release:")
        with tempfile.TemporaryDirectory(prefix="shard-coordinator-release-") as folder:
            released = run(unpack_release(Path(folder)))
    rows = rows_of(ours, released)
    # In a smaller fleet, the nodes' fixed costs dominate.
    faults = missed(rows, BARS if released and fleet.executors >= EXECUTORS else ())
    summary: dict[str, object] = {
        "ok": not faults,
        "executors": fleet.executors,
        "shards_per_executor": LOADS,
        "polled": "the leader" if args.poll_leader else "any node",
        "looked_s": args.seconds,
        **machine(),
        "missed": faults,
        "seconds": round(time.monotonic() - began, 1),
    }
    publish(rows, summary, as_json=args.json)
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
