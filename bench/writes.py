"""Compares writes through our HTTP API and etcd's, alternating with the same driver.

Our write pins a shard to its current owner, which appends one log entry and moves nothing.
"""

import random
import subprocess
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Final
from urllib.parse import quote

from bench.api import target
from bench.api.driver import Load, Request
from bench.api.load import run_load
from bench.cli import Result, make_parser, run_benchmark
from bench.peers import etcd
from tests.rig.cpu import cpu_s
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.rig.results import Row, higher_is_better, lower_is_better, progress

CONNECTIONS: Final = (1, 64, 256)
"""1 for unloaded latency, 64 for a busy service and 256 for peak throughput."""
KEYS: Final = 50
"""The number of distinct keys that a connection cycles through."""
SECONDS: Final = 3.0
VALUE: Final = {"owner": "executor-17", "epoch": 1_829_347_823_616}
"""What etcd stores, about the size of one assignment."""
DURABLE: Final = "ours-journal"
PEER: Final = "etcd"

POOL: Final = 256
"""The total number of shards written. Operators pin hundreds, rarely thousands."""
Front = tuple[str, Callable[[int], list[list[Request]]]]
"""The leader's URL and a function that builds the requests for a number of connections."""


@dataclass(frozen=True, slots=True)
class Measured:
    """One server at one number of connections."""

    writes_per_s: float
    latency_p50_ms: float
    latency_p99_ms: float
    cpu_ms: float
    """CPU time per write across all three nodes; NaN if unavailable."""


Results = dict[tuple[str, int], list[Measured]]
"""The rounds of each server at each number of connections."""


async def run(folder: Path, rounds: int) -> Result:
    """Run all rounds for every server, skipping etcd if it is not installed."""
    servers: dict[str, Callable[[Path, Processes], Awaitable[Front]]] = {
        DURABLE: lambda at, processes: _ours(at, processes, has_journal=True),
        "ours": lambda at, processes: _ours(at, processes, has_journal=False),
    }
    skipped = etcd.unavailable_reason()
    if skipped is None:
        servers[PEER] = _etcd
    else:
        progress(f"etcd is skipped: {skipped}")
    result: Results = {}
    for number in range(rounds):
        for name, start in servers.items():
            at = folder / f"front-{name}-{number}"
            at.mkdir()
            await _round(at, name, start, result)
    return Result(rows_of(result), {"skipped": {PEER: skipped} if skipped else {}})


async def _round(
    folder: Path,
    name: str,
    start: Callable[[Path, Processes], Awaitable[Front]],
    result: Results,
) -> None:
    async with Processes(folder) as processes:
        url, requests = await start(folder, processes)
        nodes = [process.pid for process in processes.running.values()]
        for count in CONNECTIONS:
            before_s = cpu_s(nodes)
            # No warm-up, so CPU time and response count cover the same period.
            task = Load(url, requests(count), SECONDS, warm_up_s=0.0)
            driver = await run_load(folder, processes, task)
            one = Measured(
                writes_per_s=driver.responses_per_s,
                latency_p50_ms=driver.latency_p50_ms,
                latency_p99_ms=driver.latency_p99_ms,
                cpu_ms=(cpu_s(nodes) - before_s) * 1e3 / max(1.0, driver.responses_per_s * SECONDS),
            )
            progress(
                f"HTTP  {name:16} {count:4} connections {one.writes_per_s:8,.0f} writes/s"
                f"  p50 {one.latency_p50_ms:.2f} ms  p99 {one.latency_p99_ms:.2f} ms"
                f"  {one.cpu_ms:.3f} ms CPU"
            )
            result.setdefault((name, count), []).append(one)


def rows_of(result: Results) -> list[Row]:
    """Return the median and range of the rounds, beside etcd's median if it was measured."""
    peer = peer_name() if (PEER, 1) in result else None
    rows: list[Row] = []
    for server, suffix in ((DURABLE, "journal"), ("ours", "memory")):
        for count in CONNECTIONS:
            ours, theirs = result[server, count], result.get((PEER, count))
            figures = [
                ("http_write_latency_p50", "ms", "latency_p50_ms"),
                ("http_write_latency_p99", "ms", "latency_p99_ms"),
                ("http_writes_per_s", "writes/s", "writes_per_s"),
                ("http_processor_time", "ms/write", "cpu_ms"),
            ]
            for name, unit, field in figures:
                label = f"{name}_{suffix}_{count}"
                values = [getattr(one, field) for one in ours]
                if theirs is None or peer is None:
                    rows.append(Row(label, median(values), unit))
                else:
                    compare = higher_is_better if field == "writes_per_s" else lower_is_better
                    peer_value = median(getattr(one, field) for one in theirs)
                    rows.append(compare(label, median(values), unit, peer, peer_value))
                rows.append(Row(f"{label}_min", min(values), unit))
                rows.append(Row(f"{label}_max", max(values), unit))
    return rows


async def _ours(folder: Path, processes: Processes, *, has_journal: bool) -> Front:
    nodes = Nodes(folder, processes, has_journal=has_journal)
    try:
        await nodes.start_all()
        held = await target.create_fleet(nodes)
        url = nodes.api[await nodes.leader()]
    finally:
        await nodes.close()
    owners = [(key, executor) for executor, shards in held.items() for key in shards]
    owners = random.Random(POOL).sample(owners, POOL)
    return url, lambda count: pins(owners, count)


def pins(owners: list[tuple[str, str]], connections: int) -> list[list[Request]]:
    """Build each connection's requests, which pin shards to their current owners."""
    rng = random.Random(connections)
    return [
        [
            Request(
                "POST",
                f"/v1/namespaces/{target.NAMESPACE}/shards/{quote(key)}/pin",
                f'{{"executor":"{executor}"}}'.encode(),
            )
            for key, executor in rng.sample(owners, KEYS)
        ]
        for _ in range(connections)
    ]


async def _etcd(folder: Path, processes: Processes) -> Front:
    url, *_ = await etcd.start(folder, processes)
    return url, puts


def puts(connections: int) -> list[list[Request]]:
    """Build each connection's etcd writes for the same number of shards."""
    rng = random.Random(connections)
    numbers = random.Random(POOL).sample(range(target.TYPICAL.shards), POOL)
    return [
        [etcd.put(f"/bench/shards/{number}", VALUE) for number in rng.sample(numbers, KEYS)]
        for _ in range(connections)
    ]


def peer_name() -> str:
    """The peer with its version."""
    process = subprocess.run(["etcd", "--version"], capture_output=True, text=True, check=False)  # noqa: S607 - found on PATH, like the server
    return f"etcd {etcd.version_of(process.stdout)}, three nodes, synced to disk, v3 JSON gateway"


def main(argv: Sequence[str]) -> int:
    parser = make_parser("writes", __doc__)
    parser.add_argument("--rounds", type=int, default=3, help="rounds per server (default 3)")
    args = parser.parse_args(argv)
    return run_benchmark(lambda folder: run(folder, max(1, args.rounds)), as_json=args.json)
