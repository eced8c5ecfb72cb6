"""Counts the kills for memory in a fleet that fits: with hashing, by default and with a limit.

Each run starts three real workers, and for our side a node. A worker is killed when it exceeds its
limit. The scene `crawl` instead measures the peak of one web worker.

Three real workers run 24 tenants, each with a task that keeps 5 to 20 MiB of rows in memory. The
benchmark reads their resident memory every 30 ms, and kills a worker above 190 MiB. That counts
about 14 MiB of mapped files, which a container's kernel could drop. A killed worker is started
again after 1 s. *Time lost* is the share of the tenants' time, over 70 s, in which they were not
loaded in a live worker. Six fleets run at a time, on a machine that runs nothing else.

With *hashing*, each worker has a fixed third of the tenants and exactly a third of their memory,
which a real hash would not achieve. Without the kit, it is also 25 MiB smaller. Ours have one node
with default settings, and their tenants report equal loads. In the first scene, two of the smallest
report twenty times as much, but no tenant uses the CPU, so balancing gains nothing. The deploy
stops the next worker 10 s after each start. No limit is enforced during the first start, in which
no tenant's size is known yet.

The crawl reads 150 documents once each, eight a second, from one web worker that is never killed. A
document is 1 MB as JSON. With hashing, the worker keeps them all. Ours have a shard for each, with
`idle_timeout_s=600`, and the limit is 400 MiB.
"""

import asyncio
import itertools
from collections import Counter
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from statistics import mean
from typing import Final, NamedTuple

from bench.cli import Result, add_rounds_option, make_parser, positive_int, run_benchmark
from bench.memory.crawl import CrawlOutcome, crawl
from bench.memory.fleet import running_fleet
from bench.memory.scenes import SCENES
from bench.samples import Samples
from bench.together import add_at_once_option, run_together

SECONDS: Final = 70
COLUMN_BY_SYSTEM: Final = {
    "hashing": "Hashing",
    "default": "Ours, by default",
    "limit": "Ours, with `memory_limit=`",
}
CRAWL: Final = "crawl"
LABELS: Final = {name: scene.label for name, scene in SCENES.items()} | {
    CRAWL: "A crawl over a web service's documents"
}


class Run(NamedTuple):
    scene: str
    system: str


class FleetOutcome(NamedTuple):
    shares_at_rest: list[float]
    """Each worker's memory before the scene, as a share of the limit."""
    kill_count: int
    lost_share: float
    parked_count: int


async def play(seconds: int, folder: Path, run: Run) -> FleetOutcome | CrawlOutcome:
    if run.scene == CRAWL:
        return await crawl(folder, run.system)
    async with running_fleet(folder, run.system) as fleet, asyncio.TaskGroup() as tasks:
        shares_at_rest = [round(share, 2) for share in fleet.shares_of_limit().values()]
        if max(shares_at_rest) > 1:
            raise RuntimeError(f"a worker exceeds its limit before the scene: {shares_at_rest}")
        scene = tasks.create_task(SCENES[run.scene].play(fleet))
        lost_share = await fleet.enforce_limit(seconds)
        scene.cancel()
        parked_count = await fleet.count_parked()
    return FleetOutcome(shares_at_rest, len(fleet.killed_pids), lost_share, parked_count)


def to_result(
    outcomes: Sequence[tuple[Run, FleetOutcome | CrawlOutcome]], failures: Sequence[str]
) -> Result:
    samples, shares_at_rest = Samples(), []
    for run, outcome in outcomes:
        label, column = LABELS[run.scene], COLUMN_BY_SYSTEM[run.system]
        if isinstance(outcome, CrawlOutcome):
            samples.add(f"{label}: the peak", column, outcome.peak_mib, "MiB")
            samples.add(f"{label}: the slowest request", column, outcome.slowest_s, "s")
        else:
            samples.add(f"{label}: kills", column, outcome.kill_count)
            samples.add(f"{label}: time lost", column, round(100 * outcome.lost_share, 1), "%")
            if run.system != "hashing":  # its workers are smaller, because they lack the kit
                shares_at_rest += outcome.shares_at_rest
    _add_parked_row(samples, outcomes)
    notes = []
    if shares_at_rest:
        notes.append(
            f"Before the scenes, our workers used {100 * mean(shares_at_rest):.0f} % of their"
            f" limit on average, and at most {100 * max(shares_at_rest):.0f} %."
        )
    return Result({"memory": samples.to_table("Workers with a memory limit")}, failures, notes)


def _add_parked_row(
    samples: Samples, outcomes: Sequence[tuple[Run, FleetOutcome | CrawlOutcome]]
) -> None:
    counts: Counter[str] = Counter()
    for run, outcome in outcomes:
        if isinstance(outcome, FleetOutcome):
            counts[run.system] += outcome.parked_count
    for system, count in counts.items():
        samples.add("Healthy tenants parked, in all runs", COLUMN_BY_SYSTEM[system], count)


async def measure(folder: Path, runs: Sequence[Run], seconds: int, at_once: int) -> Result:
    return to_result(*await run_together(folder, runs, partial(play, seconds), at_once))


def main(argv: Sequence[str]) -> int:
    parser = make_parser("memory", __doc__)
    parser.epilog = "\n".join(f"{name:8} {label}" for name, label in LABELS.items())
    parser.add_argument("names", nargs="*", metavar="SCENE", help="listed below; default: all")
    systems = list(COLUMN_BY_SYSTEM)
    parser.add_argument("--systems", nargs="+", choices=systems, default=systems)
    parser.add_argument(
        "--seconds", type=positive_int, default=SECONDS, help=f"of each run; default {SECONDS}"
    )
    add_rounds_option(parser)
    add_at_once_option(parser, default=6)
    args = parser.parse_args(argv)
    if unknown := [name for name in args.names if name not in LABELS]:
        parser.error(f"unknown scene {', '.join(unknown)}; --help lists them")
    runs = list(itertools.starmap(Run, itertools.product(args.names or LABELS, args.systems)))
    return run_benchmark(
        lambda folder: measure(folder, runs * args.rounds, args.seconds, args.at_once),
        as_json=args.json,
    )
