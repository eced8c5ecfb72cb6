"""Runs one task per tenant with the kit, on PostgreSQL's advisory locks and on locks in Redis.

Each part starts new servers and workers for each system in turn. The run fails if one of our
workers does a job after another has started that tenant. `inf` means that a fleet stayed uneven.

- changes: the first start, idle cost, an added worker, crashes, a deploy and a restart of all
- polling: a deploy, with tenants that do a job each second
- large: the first start, idle cost and an added worker, with ten times the tenants
- faults: a partitioned worker, and the loss of the leader or the database's primary

Four workers run the programs of `bench/tenants/workers/`. Every lease is 10 s, and every server
syncs its data to disk.

- Ours: three nodes with the default policy, and the manual's worker.
- PostgreSQL: one server. A worker takes session advisory locks up to an exact share. It checks each
  second, and after a `NOTIFY`.
- Redis: one server. A worker chooses tenants by rendezvous hashing, and ties their locks to its
  lease. It checks each second, and after a published change.

A tenant does one tiny job every 10 s, and starts and stops at no cost. A fleet is *even* when each
worker has 85 % of its share. Times after a worker's start exclude Python's imports. All workers
share one machine: the loss of a whole machine takes as long as a partition.

- The deploy restarts each worker under its name, with pauses of 5 s.
- The partition stalls one worker's connections for 20 s, without closing them.
- A lost primary's replica is promoted at once, so the databases' figures omit failure detection.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path

from bench.cli import Result, add_rounds_option, create_round_folder, make_parser, run_benchmark
from bench.samples import Samples
from bench.tenants import scenes
from bench.tenants.fleet import empty_fleet
from bench.tenants.scenes import QUICK, Scene, Sizes
from bench.tenants.systems import OURS, SYSTEMS
from bench.tenants.workers.app import Tenant
from tests.rig.results import print_progress


@dataclass(frozen=True, slots=True)
class Part:
    tenants: list[Tenant]
    scenes: Sequence[Scene]
    row_suffix: str = ""
    replica_count: int = 0


def build_parts(sizes: Sizes) -> dict[str, Part]:
    light, polling = Tenant(period_s=10.0), Tenant(period_s=1.0)
    growth = [scenes.first_placement, scenes.idle, scenes.add_worker]
    restarts = [scenes.kill, scenes.deploy, scenes.restart_all, scenes.kill_and_restart]
    faults = [scenes.partition, scenes.lose_primary]
    return {
        "changes": Part([light] * sizes.tenants, [*growth, *restarts]),
        "polling": Part([polling] * sizes.tenants, [scenes.deploy], " (a job each second)"),
        "large": Part([light] * sizes.many_tenants, growth, f" ({sizes.many_tenants:,} tenants)"),
        "faults": Part([polling] * sizes.tenants, faults, replica_count=1),
    }


async def run_part(folder: Path, part: Part, system: str, sizes: Sizes, samples: Samples) -> int:
    """Add one round's figures, and return the number of jobs that former owners did."""
    async with (
        SYSTEMS[system](folder, part.replica_count) as servers,
        empty_fleet(folder, servers, part.tenants) as fleet,
    ):
        for scene in part.scenes:
            async for row, value, unit in scene(fleet, sizes):
                print_progress(f"{system}: {row}{part.row_suffix}: {value:.2f} {unit}")
                samples.add(row + part.row_suffix, system, value, unit)
            await fleet.settle()
        return fleet.ledger.former_owner_jobs


async def measure(
    root: Path, names: Sequence[str], systems: Sequence[str], sizes: Sizes, rounds: int
) -> Result:
    samples = Samples()
    wrong_jobs: Counter[str] = Counter()
    for name, _, system in product(names, range(rounds), systems):
        folder, part = create_round_folder(root), build_parts(sizes)[name]
        wrong_jobs[system] += await run_part(folder, part, system, sizes, samples)
    for system, count in wrong_jobs.items():
        samples.add("Jobs done by a former owner, in all", system, count)
    failures = [f"former owners did {wrong_jobs[OURS]} jobs"] if wrong_jobs[OURS] else []
    return Result({"tenants": samples.to_table(f"{sizes.tenants:,} tenants")}, failures)


def main(argv: Sequence[str]) -> int:
    all_names = list(build_parts(QUICK))
    parser = make_parser("tenants", __doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help="listed above; default: all")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--quick", action="store_true", help="few tenants and short pauses")
    add_rounds_option(parser)
    args = parser.parse_args(argv)
    names = args.parts or all_names
    if unknown := set(names) - set(all_names):
        parser.error(f"unknown part: {', '.join(sorted(unknown))}")
    sizes = QUICK if args.quick else Sizes()
    return run_benchmark(
        lambda folder: measure(folder, names, args.systems, sizes, args.rounds), as_json=args.json
    )
