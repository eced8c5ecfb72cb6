"""Compares HTTP heartbeats and owner lookups with a bare aiohttp handler.

Measures a single node, then the leader
of three, directly and through a follower. The drivers (raw asyncio sockets, keep-alive) and the
baseline are separate processes, and the servers alternate within one run. The result is the median
over rounds of responses per server CPU second, which is least sensitive to other load on the
machine.
"""

import random
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Final

from bench.api import kinds, target
from bench.api.driver import FIRST_SEQUENCE, Load, LoadResult
from bench.api.kinds import Kind
from bench.api.load import run_load
from bench.cli import Result, make_parser, run_benchmark
from tests.rig.cpu import cpu_s
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes, free_ports
from tests.rig.results import Row, progress

PEER: Final = "bare aiohttp handler"
DIRECT: Final = "direct to the leader"
SIZES: Final = (1, 3)


@dataclass(frozen=True, slots=True)
class Round:
    """The result of one driver run against one server."""

    run_load: LoadResult
    per_core_s: float
    """Responses per CPU second of the server and of the nodes it forwards to."""


@dataclass(slots=True)
class Measurements:
    """All rounds, by request kind and server."""

    rounds: dict[tuple[str, str], list[Round]] = field(default_factory=dict)

    def add(self, kind: str, server: str, one: Round) -> None:
        """Record a round."""
        self.rounds.setdefault((kind, server), []).append(one)

    def ratio(self, kind: str, server: str, peer: str) -> float:
        """Return the median of per-round ratios, since noise affects both sides of a round."""
        pairs = zip(self.rounds[kind, server], self.rounds[kind, peer], strict=True)
        return median(ours.per_core_s / theirs.per_core_s for ours, theirs in pairs)

    def per_core_s(self, kind: str, server: str) -> float:
        """The median of the rounds."""
        return median(one.per_core_s for one in self.rounds[kind, server])

    def best(self, kind: str, server: str) -> LoadResult:
        """Return the round with the highest throughput, since noise only slows a round."""
        return max((one.run_load for one in self.rounds[kind, server]), key=_rate)


def _rate(one: LoadResult) -> float:
    return one.responses_per_s


class Bench:
    """Runs drivers against the servers of one cluster size in turn."""

    def __init__(self, folder: Path, processes: Processes, seconds: float) -> None:
        self._folder = folder
        self._processes = processes
        self._seconds = seconds
        self._sequence = FIRST_SEQUENCE

    async def measure(self, url: str, kind: Kind, names: Sequence[str]) -> Round:
        """Run one driver against one server. Raises if any response is not 200.

        `names` are the processes whose CPU time is counted.
        """
        pids = [self._processes.running[name].pid for name in names]
        task = Load(url, kind.connections, self._seconds, first_sequence=self._sequence)
        before_s = cpu_s(pids)
        result = await run_load(self._folder, self._processes, task)
        spent_s = cpu_s(pids) - before_s
        self._sequence = result.last_sequence
        return Round(result, result.responses / spent_s)


async def run(folder: Path, seconds: float, rounds: int) -> Result:
    """Measure each cluster size."""
    rows: list[Row] = []
    for size in SIZES:
        rows += rows_of(size, await run_size(folder, size, seconds, rounds))
    return Result(rows, {"connections": target.TYPICAL.executors})


async def run_size(folder: Path, size: int, seconds: float, rounds: int) -> Measurements:
    """Measure a cluster of this size and its baseline alternately."""
    result = Measurements()
    rng = random.Random(size)
    async with Processes(folder) as processes:
        nodes = Nodes(folder, processes, size)
        try:
            (port,) = free_ports(1)
            await processes.start("bare", [sys.executable, "-m", "bench.api.bare", str(port)])
            await nodes.start_all()
            fleets = [target.TYPICAL] if size > 1 else [target.TYPICAL, target.LARGE]
            held = {fleet: await target.create_fleet(nodes, fleet) for fleet in fleets}
            options = (kinds.of_three_nodes if size > 1 else kinds.of_one_node)(held, rng)
            bench = Bench(folder, processes, seconds)
            for number in range(rounds):
                for kind in options:
                    for server, (url, names) in (await _servers(nodes, port, kind)).items():
                        one = await bench.measure(url, kind, names)
                        result.add(kind.name, server, one)
                        _print_round(
                            f"{size} node(s)  round {number + 1}  {kind.name:30} {server:8}", one
                        )
        finally:
            await nodes.close()
    return result


async def _servers(nodes: Nodes, bare_port: int, kind: Kind) -> dict[str, tuple[str, list[str]]]:
    """Return the two compared servers' addresses and the processes that serve their requests."""
    leader = await nodes.leader()
    at_leader = (nodes.api[leader], [leader])
    if not kind.is_forwarded:
        return {"node": at_leader, "peer": (f"http://127.0.0.1:{bare_port}", ["bare"])}
    follower = next(name for name in nodes.names if name != leader)
    return {"node": (nodes.api[follower], [follower, leader]), "peer": at_leader}


def _print_round(label: str, one: Round) -> None:
    of = one.run_load
    progress(
        f"{label} {one.per_core_s:8,.0f} per CPU second  {of.responses_per_s:8,.0f}/s"
        f"  p50 {of.latency_p50_ms:.2f} ms  p99 {of.latency_p99_ms:.2f} ms"
    )


def rows_of(size: int, result: Measurements) -> list[Row]:
    """Return the comparison rows for one cluster size."""
    label = "1_node" if size == 1 else f"{size}_nodes"
    rows: list[Row] = []
    for kind in dict.fromkeys(kind for kind, _ in result.rounds):
        peer = DIRECT if kind.endswith("_forwarded") else PEER
        ours, best = result.per_core_s(kind, "node"), result.best(kind, "node")
        name = f"{kind}_{label}"
        ratio = result.ratio(kind, "node", "peer")
        rows += [
            Row(name, ours, "per core s", peer, result.per_core_s(kind, "peer"), ratio),
            Row(f"{name}_wall", best.responses_per_s, "1/s"),
            Row(f"{name}_p50", best.latency_p50_ms, "ms"),
            Row(f"{name}_p99", best.latency_p99_ms, "ms"),
            Row(f"{name}_p999", best.latency_p999_ms, "ms"),
        ]
    return rows


def main(argv: Sequence[str]) -> int:
    parser = make_parser("api", __doc__)
    parser.add_argument("--seconds", type=float, default=1.0, help="per measurement (default 1)")
    parser.add_argument("--rounds", type=int, default=5, help="rounds per server (default 5)")
    args = parser.parse_args(argv)
    seconds, rounds = max(0.5, args.seconds), max(1, args.rounds)
    return run_benchmark(lambda folder: run(folder, seconds, rounds), as_json=args.json)
