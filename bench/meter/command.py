"""Measures how much load a `LoadRecorder` charges to the wrong tenant, compared with wall time.

Five tenants of three kinds run the same code on one real worker. One has few large items, one has
many small ones, and three wait before each small item. A kind's true cost is the process's CPU time
when it runs alone, less that of the idle process. Then all run the same items together. The noise
is the difference between the true costs of two rounds.

An item validates JSON rows with pydantic, or changes one row of a stored value. The waiting tenants
wait 0.4 s before each, and each kind runs alone for 1.5 s.
"""

import asyncio
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import aiohttp
import msgspec

from bench.cli import Result, add_rounds_option, make_parser, run_benchmark
from bench.meter.programs import PROGRAMS, Program
from bench.meter.tenants import KIND_BY_KEY, KINDS, run_items
from bench.meter.worker import Usage
from bench.namespaces import DEFAULT_LEASE, SHORT_LEASE
from bench.samples import Samples
from tests.ports import free_port
from tests.rig.nodes import running_nodes
from tests.rig.processes import Processes
from tests.rig.results import print_progress

PERIOD_S: Final = 1.5
WARM_UP_S: Final = 0.5
TIMEOUT_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class Worker:
    """A running program."""

    program: Program
    process: asyncio.subprocess.Process
    http: aiohttp.ClientSession

    async def run(self, keys: Sequence[str], seconds: float = PERIOD_S) -> Usage:
        """Let these tenants work for one period."""
        async with asyncio.timeout(TIMEOUT_S):
            if not self.program.is_web:
                return await self._ask(seconds, keys)
            walls = await run_items(self._request, keys, seconds)
            return msgspec.structs.replace(await self._ask(self.program.settle_s, ()), walls=walls)

    async def _request(self, key: str) -> None:
        async with self.http.get(f"/{key}", raise_for_status=True) as response:
            await response.read()

    async def _ask(self, seconds: float, keys: Sequence[str]) -> Usage:
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.write(f"{seconds} {' '.join(keys)}\n".encode())
        if not (line := await self.process.stdout.readline()):
            raise RuntimeError(f"the worker has exited: {self.program.title}")
        return msgspec.json.decode(line, type=Usage)


def percent_wrong(truth: Sequence[float], estimate: Sequence[float]) -> int:
    """Return the part of the load that an estimate does not give to the right tenant."""
    true_s, estimated_s = sum(truth) or 1.0, sum(estimate) or 1.0
    right = sum(min(a / true_s, b / estimated_s) for a, b in zip(truth, estimate, strict=True))
    return round(100 * (1 - right))


def by_kind(seconds: Mapping[str, float]) -> list[float]:
    """Add up the seconds of each kind's tenants."""
    return [sum(seconds.get(key, 0.0) for key in kind.keys) for kind in KINDS]


async def add_row(worker: Worker, rounds: int, samples: Samples) -> None:
    """Measure one program."""
    row, everyone = worker.program.title, list(KIND_BY_KEY)
    truths: list[list[float]] = []
    await worker.run((), 0.0)  # returns once it has started
    await worker.run(KINDS[0].keys, WARM_UP_S)  # a light tenant is the first to use what is shared
    await worker.run(everyone, WARM_UP_S)
    idle_s = (await worker.run(())).cpu_s
    for _ in range(rounds):
        truth = [max(0.0, (await worker.run(kind.keys)).cpu_s - idle_s) for kind in KINDS]
        usage = await worker.run(everyone)
        samples.add(row, "Ours", percent_wrong(truth, by_kind(usage.loads)), "%")
        samples.add(row, "Wall time", percent_wrong(truth, by_kind(usage.walls)), "%")
        for earlier in truths:
            samples.add(row, "Noise", percent_wrong(truth, earlier), "%")
        truths.append(truth)


async def measure(folder: Path, names: Sequence[str], rounds: int) -> Result:
    """Measure the programs in turn, each in a namespace of its own."""
    samples = Samples()
    async with running_nodes(folder, size=1) as nodes:
        for name in names:
            print_progress(PROGRAMS[name].title)
            # The short lease shortens the claim window.
            path, policy = f"/v1/namespaces/{name}", {"initial_hold_s": 0, **SHORT_LEASE}
            await nodes.request_leader("PUT", path, {"kind": "open", "policy": policy})
            await nodes.request_leader("PATCH", path, {"policy": DEFAULT_LEASE})
            port = free_port()
            argv = ["-m", "bench.meter.worker", name, nodes.urls[0], str(port), str(folder)]
            async with (
                Processes(folder) as processes,
                aiohttp.ClientSession(f"http://127.0.0.1:{port}") as http,
            ):
                process = await processes.start(name, [sys.executable, *argv], has_output=True)
                await add_row(Worker(PROGRAMS[name], process, http), rounds, samples)
    return Result({"meter": samples.to_table(heading="Load charged to the wrong tenant")})


def main(argv: Sequence[str]) -> int:
    parser = make_parser("meter", __doc__)
    parser.add_argument("--only", nargs="+", choices=PROGRAMS, default=PROGRAMS, help="programs")
    add_rounds_option(parser)
    args = parser.parse_args(argv)
    names = list(dict.fromkeys(args.only))
    return run_benchmark(lambda folder: measure(folder, names, args.rounds), as_json=args.json)
