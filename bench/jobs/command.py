"""Compares `@executor.job` with other ways to run a job per tenant. They run side by side.

- faults: missed, repeated and late runs in a deploy and in crashes, with APScheduler in a task and
  Celery beat on Redis. A round takes six minutes, and fails if we miss a run. Needs `apscheduler`.
- idle: the CPU and memory of workers with hourly jobs, and with a sleep loop per tenant
- schedules: the same for one hourly schedule, and for a period of about an hour from each tenant
- list: how long `shardctl job list` takes, with three jobs, and late and failing tenants
"""

import asyncio
import contextlib
import math
import sys
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Final

from bench.baselines import redis
from bench.cli import Result, add_rounds_option, create_round_folder, make_parser, run_benchmark
from bench.jobs.ledger import TENANTS, delays_by_tenant
from bench.jobs.listing import measure_lists
from bench.samples import Samples
from bench.web.servers import resident_bytes
from shard_coordinator import Operator
from tests.rig.cpu import cpu_s
from tests.rig.nodes import running_nodes
from tests.rig.processes import Processes

OURS: Final = "`@executor.job`"
WORKERS: Final = ("w1", "w2", "w3")
RESTART_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class Fleet:
    processes: Processes
    commands: dict[str, list[str]]
    server_pids: list[int]
    ledger: Path
    python: str = sys.executable
    endpoints: str = ""

    async def start(self, *names: str) -> None:
        for name in names:
            await self.processes.start(name, [self.python, "-m", *self.commands[name]])

    async def wait_for_first_runs(self, tenants: int) -> None:
        self.ledger.touch()
        async with asyncio.timeout(600):
            while len(delays_by_tenant(self.ledger, 0)) < tenants:  # noqa: ASYNC110
                await asyncio.sleep(5.0)

    async def deploy(self) -> None:
        for name in self.commands:
            await self.processes.terminate(name)
            await self.start(name)
            await asyncio.sleep(2.0)

    async def crash(self) -> None:
        names = self.commands.keys() & {"w1", "beat"}
        for name in names:
            await self.processes.kill(name)
        await asyncio.sleep(RESTART_S)
        await self.start(*names)


SCENES: Final = (
    ("Deploy from 1 s before", -1, Fleet.deploy),
    ("Crash 1 s before", -1, Fleet.crash),
    ("Crash 2 s after", 2, Fleet.crash),
)


@contextlib.asynccontextmanager
async def kit_fleet(
    root: Path, kind: str, tenants: int, node_count: int, python: str = sys.executable
) -> AsyncIterator[Fleet]:
    folder = create_round_folder(root)
    async with (
        running_nodes(folder, node_count, has_journal=True) as nodes,
        Processes(folder) as processes,
    ):
        endpoints = ",".join(nodes.urls)
        arguments = [endpoints, str(folder / "ledger")]
        commands = {name: ["bench.jobs.worker", kind, name, *arguments] for name in WORKERS}
        fleet = Fleet(
            processes,
            commands,
            [*map(nodes.pid, nodes.names)],
            folder / "ledger",
            python,
            endpoints,
        )
        async with Operator(nodes.urls, timeout_s=60) as operator, asyncio.timeout(300):
            await operator.create_namespace("jobs", kind="fixed", shard_count=tenants)
            await fleet.start(*commands)
            while (await operator.shard("jobs", tenants - 1)).health != "running":  # noqa: ASYNC110
                await asyncio.sleep(1.0)
        yield fleet


@contextlib.asynccontextmanager
async def celery_fleet(root: Path) -> AsyncIterator[Fleet]:
    folder = create_round_folder(root)
    async with redis.running_server(folder) as (port, pids), Processes(folder) as processes:
        app = ["bench.jobs.celery_app", f"redis://127.0.0.1:{port}", str(folder / "ledger")]
        commands = {name: [*app, "worker", "-Pthreads", "-c10", f"-n{name}"] for name in WORKERS}
        commands["beat"] = [*app, "beat", "-s", str(folder / "schedule")]
        fleet = Fleet(processes, commands, pids, folder / "ledger")
        await fleet.start(*commands)
        yield fleet


async def measure_cpu(fleet: Fleet, column: str, seconds: float, samples: Samples) -> None:
    groups = {"Workers' CPU": fleet.processes.pids, "Servers' CPU": fleet.server_pids}
    before = {row: cpu_s(pids) for row, pids in groups.items()}
    await asyncio.sleep(seconds)
    for row, pids in groups.items():
        samples.add(f"{row}, of one core", column, 100 * (cpu_s(pids) - before[row]) / seconds, "%")


async def run_scenes(fleet: Fleet, column: str, first_due_s: int, samples: Samples) -> int:
    """Give each scene its own due time, and return the number of missed runs."""
    await asyncio.sleep(first_due_s - 5 - time.time())
    await measure_cpu(fleet, column, 60, samples)
    due_times = {"No fault": first_due_s}
    for name, offset_s, cause in SCENES:
        due_times[name] = first_due_s + 60 * len(due_times)
        await asyncio.sleep(due_times[name] + offset_s - time.time())
        await cause(fleet)
    await asyncio.sleep(max(due_times.values()) + 59 - time.time())
    missed = 0
    for name, due_s in due_times.items():
        runs = delays_by_tenant(fleet.ledger, due_s).values()
        delays = [*map(min, runs)] or [math.inf]
        missed += TENANTS - len(runs)
        samples.add(f"{name}: missed", column, TENANTS - len(runs))
        samples.add(f"{name}: repeated", column, sum(map(len, runs)) - len(runs))
        samples.add(f"{name}: latest start", column, max(delays), "s")
    return missed


async def faults(root: Path, rounds: int) -> Result:
    samples, failures = Samples(), []
    notes = [f"Compared with APScheduler {version('apscheduler')} and Celery {version('celery')}."]
    for _ in range(rounds):
        async with (
            celery_fleet(root) as celery,
            kit_fleet(root, "apscheduler", TENANTS, 3) as in_task,
            kit_fleet(root, "cron_job", TENANTS, 3) as ours,
        ):
            fleets = {OURS: ours, "APScheduler in a task": in_task, "Celery beat": celery}
            due_s = math.ceil((time.time() + 10) / 60) * 60
            missed, *_ = await asyncio.gather(
                *(run_scenes(fleet, column, due_s, samples) for column, fleet in fleets.items())
            )
        if missed:
            failures.append(f"we missed {missed} runs")
    return Result({"jobs-faults": samples.to_table(f"{TENANTS} tenants")}, failures, notes)


async def idle(
    root: Path, rounds: int, tenants: int, seconds: float, other_python: str | None
) -> Result:
    columns = {
        f"Sleep loops, {tenants:,}": ("sleep_loop", tenants, sys.executable),
        f"Jobs, {tenants:,}": ("hourly_job", tenants, sys.executable),
        f"Jobs, {10 * tenants:,}": ("hourly_job", 10 * tenants, sys.executable),
    }
    if other_python is not None:
        columns[f"Other kit's sleep loops, {tenants:,}"] = ("sleep_loop", tenants, other_python)
    samples = await measure_idle(root, rounds, columns, seconds)
    return Result({"jobs-idle": samples.to_table("Tenants on three workers")})


async def schedules(root: Path, rounds: int, tenants: int, seconds: float) -> Result:
    columns = {
        "One schedule": ("hourly_job", tenants, sys.executable),
        "A period for each tenant": ("own_periods", tenants, sys.executable),
    }
    samples = await measure_idle(root, rounds, columns, seconds)
    return Result({"jobs-schedules": samples.to_table(f"{tenants:,} tenants on three workers")})


async def measure_idle(
    root: Path, rounds: int, columns: dict[str, tuple[str, int, str]], seconds: float
) -> Samples:
    """Run a fleet for each column, given its kind of worker, its tenants and its Python."""
    samples = Samples()
    for _ in range(rounds):
        async with contextlib.AsyncExitStack() as stack:
            fleets = {
                column: await stack.enter_async_context(kit_fleet(root, kind, count, 1, python))
                for column, (kind, count, python) in columns.items()
            }
            for column, (_, count, _) in columns.items():
                await fleets[column].wait_for_first_runs(count)
            await asyncio.sleep(seconds / 2)  # reports are more frequent after a start
            await asyncio.gather(
                *(measure_cpu(fleet, column, seconds, samples) for column, fleet in fleets.items())
            )
            for column, fleet in fleets.items():
                memory = sum(map(resident_bytes, fleet.processes.pids))
                samples.add("Workers' memory", column, memory / 1e6, "MB")
    return samples


async def lists(root: Path, rounds: int, tenants: int) -> Result:
    samples = Samples()
    for _ in range(rounds):
        async with kit_fleet(root, "three_jobs", tenants, 1) as fleet:
            await fleet.wait_for_first_runs(tenants)
            await measure_lists(fleet.endpoints, fleet.server_pids, tenants, samples)
    return Result({"jobs-list": samples.to_table(f"{tenants:,} tenants with three jobs")})


def main(argv: Sequence[str]) -> int:
    parser = make_parser("jobs", __doc__)
    parser.add_argument("part", choices=("faults", "idle", "schedules", "list"))
    parser.add_argument("--quick", action="store_true", help="not for faults: few tenants, for 2 s")
    parser.add_argument("--other-python", help="for idle: a Python with another release of the kit")
    add_rounds_option(parser)
    args = parser.parse_args(argv)
    if args.part == "faults":
        return run_benchmark(lambda root: faults(root, args.rounds), as_json=args.json)
    tenants, seconds = (100, 2.0) if args.quick else (10_000, 75.0)
    if args.part == "list":
        return run_benchmark(lambda root: lists(root, args.rounds, tenants), as_json=args.json)
    if args.part == "schedules":
        return run_benchmark(
            lambda root: schedules(root, args.rounds, tenants, seconds), as_json=args.json
        )
    return run_benchmark(
        lambda root: idle(root, args.rounds, tenants, seconds, args.other_python), as_json=args.json
    )
